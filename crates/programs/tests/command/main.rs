//! Tests the `mosectl` command with a cluster in one process. A shell script replaces Python.
#![expect(
    unreachable_pub,
    reason = "tests export nothing; `pub` marks items that several files use"
)]
#![allow(clippy::unwrap_used)] // Clippy does not recognize helper functions of tests.

mod files;
mod harness;
mod input;
mod json;
mod login;
mod overwrite;
mod secrets;
mod watch;

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

use rustix::process::Signal;

use crate::harness::{CommandResult, User};

fn entries(dir: &Path) -> Vec<String> {
    let names = fs::read_dir(dir)
        .unwrap()
        .map(|entry| entry.unwrap().file_name().to_string_lossy().into_owned());
    names.collect()
}

#[test]
fn a_temporary_cluster_serves_plans_and_removes_its_files() {
    let user = User::new();
    let up = user.start_cluster(&["--agents", "2"]);
    assert_eq!(up.get("/"), "HTTP/1.1 200 OK");
    let metrics = up.response("/metrics");
    for once in [
        "\nmosec_agent_lease_held{agent=\"node-1\"} ",
        "\nmosec_agent_lease_held{agent=\"node-2\"} ",
        "\n# TYPE mosec_agent_lease_held ",
        "\nprocess_cpu_seconds_total",
    ] {
        assert_eq!(metrics.matches(once).count(), 1, "{once} in {metrics}");
    }
    let status = user.run(&["status", "--output", "json"]);
    status.assert_exit(0, &[]);
    let report: serde_json::Value = serde_json::from_str(&status.out).unwrap();
    let nodes = report["nodes"].as_array().unwrap();
    let health: Vec<_> = nodes.iter().map(|node| &node["health"]).collect();
    assert_eq!(health, ["up", "up"]);
    let cpus: f64 = nodes.iter().map(|node| node["cpus"].as_f64().unwrap()).sum();
    let cpus_of_host = std::thread::available_parallelism().unwrap().get();
    assert!(
        (cpus - cpus_of_host as f64).abs() < 0.01,
        "{cpus} of {cpus_of_host}"
    );
    for (needs, code, words) in [
        ("cpus: 0.1\n    memory: 1MiB", 0, "only"),
        ("cpus: 0.1\n    memory: 1000000GiB", 1, "memory free (needed:"),
        ("cpus: 100000", 1, "CPUs free (needed:"),
    ] {
        user.write_manifest("needs.yaml", needs);
        let planned = user.run(&["plan", "-f", "needs.yaml"]);
        let text = format!("{}{}", planned.out, planned.err);
        assert!(
            planned.code == Some(code) && text.contains(words),
            "{needs}: {text}"
        );
    }
    assert_eq!(report["leader"], 1);
    let (code, text) = up.stop(Signal::TERM);
    assert_eq!(code, Some(0), "{text}");
    assert!(text.contains("stopping"), "{text}");
    assert!(!text.contains("WARN") && !text.contains("ERROR"), "{text}");
    assert_eq!(entries(&user.path("run")), [""; 0]);
    assert_eq!(entries(&user.path("tmp")), [""; 0]);
}

#[test]
fn the_next_cluster_removes_the_files_of_a_killed_one() {
    let user = User::new();
    for (signal, left) in [(Signal::KILL, 1), (Signal::TERM, 0)] {
        let (_, text) = user.start_cluster(&[]).stop(signal);
        assert_eq!(entries(&user.path("tmp")).len(), left, "{text}");
    }
}

#[test]
fn a_failed_deployment_reports_its_cause_and_survives_a_restart() {
    let user = User::new();
    let up = user.start_cluster(&["--data-dir", "data"]);
    let deployed = user.run(&["deploy", "pipeline.yaml"]);
    deployed.assert_exit(1, &[]);
    let reason = "stage only replica 1 on node node-1 failed to start 3 times";
    assert!(deployed.err.contains(reason), "{}", deployed.err);
    assert!(
        deployed.err.contains("only 0/1\n") && !deployed.err.contains('\x1b'),
        "{}",
        deployed.err
    );
    let logs = user.run(&["logs", "demo", "--tail", "all"]);
    assert_eq!((logs.code, logs.err.as_str()), (Some(0), ""), "{}", logs.out);
    for line in ["| no such model\n", "the process exited with code 7\n"] {
        let count = logs.out.matches(line).count();
        assert!(
            count >= 3 && logs.out.starts_with("only/1@node-1 r"),
            "{line}{}",
            logs.out
        );
    }
    for (args, words) in [
        (&["describe", "demo"][..], "deploy demo (stages: 1, replicas: 1)"),
        (&["describe", "pipeline", "demo"], "m:C"),
        (&["describe", "node", "node-1"], "node node-1  up  last contact"),
        (
            &["describe", "demo", "--output", "json"],
            "\"outcome\": \"failed\"",
        ),
    ] {
        let described = user.run(args);
        assert!(
            described.code == Some(0) && described.out.contains(words),
            "{args:?}: {} {}",
            described.out,
            described.err
        );
    }
    for args in [&["describe", "none"][..], &["describe", "node", "none"]] {
        let described = user.run(args);
        described.assert_exit(1, &["there is no "]);
    }
    let second = user.run(&["up", "--port", "0", "--data-dir", "data"]);
    second.assert_exit(1, &["is in use by another"]);
    assert_eq!(up.stop(Signal::INT).0, Some(0));

    let ca = fs::read(user.path("data/ca/ca.pem")).unwrap();
    let up = user.start_cluster(&["--data-dir", "data"]);
    assert_eq!(fs::read(user.path("data/ca/ca.pem")).unwrap(), ca);
    let status = user.run(&["status"]);
    assert!(status.out.contains(reason), "{}", status.out);
    let deleted = user.run(&["delete", "demo"]);
    deleted.assert_output("deleted demo\n");
    let again = user.run(&["delete", "demo"]);
    again.assert_exit(1, &["there is no pipeline demo"]);
    assert_eq!(up.stop(Signal::TERM).0, Some(0));
}

#[test]
fn a_deployment_that_times_out_reports_the_reason() {
    let user = User::new();
    let _up = user.start_cluster(&[]);
    user.write_manifest("label.yaml", "node_selector: {gpu: h100}");
    let deployed = user.run(&["deploy", "label.yaml", "--timeout", "100ms"]);
    deployed.assert_exit(1, &["node-1 has no label gpu=h100"]);
}

#[test]
fn failures_have_the_documented_exit_codes() {
    let user = User::new();
    fs::write(user.path("typo.yaml"), "pipelin: x\n").unwrap();
    user.run(&["ca", "init", "--dir", "ca"]).assert_exit(0, &[]);
    assert_eq!(user.run(&["ca", "init", "--dir", "ca"]).code, Some(1));
    let issue = "ca issue --dir ca --role operator --name me --out operator";
    user.run_line(issue).assert_exit(0, &[]);
    assert_eq!(
        fs::metadata(user.path("operator/key.pem"))
            .unwrap()
            .permissions()
            .mode()
            & 0o777,
        0o600
    );

    let unreachable = |line: &str| format!("{line} --control-plane 127.0.0.1:9 --identity operator");
    for (line, code, words) in [
        ("--version", 0, ""),
        ("completions bash", 0, ""),
        ("frobnicate", 2, "frobnicate"),
        (
            "restart demo",
            2,
            "Did you mean `mosectl rollout restart PIPELINE`?",
        ),
        ("--color never token delete a", 2, "`mosectl token revoke TOKEN`"),
        ("deploy a.py --dry-run", 2, "`mosectl plan FILE`"),
        ("stop demo", 2, "set `idle_timeout` in the manifest"),
        ("key show", 2, "Commands: create, list, delete"),
        ("key create app", 2, "  mosectl key create --name app\n"),
        ("plan", 2, "  mosectl plan pipeline.yaml"),
        ("plan a.yaml -f b.yaml", 2, "cannot be used with"),
        ("explain -o text", 0, ""),
        (&unreachable("deploy -f none.yaml"), 1, "cannot read none.yaml"),
        (&unreachable("plan none.yaml"), 1, "cannot read none.yaml"),
        ("describe", 2, "<PIPELINE>"),
        ("logs demo --tail few", 2, "expected a number of lines or \"all\""),
        ("man --dir man", 0, ""),
        ("status", 3, "no `mosectl up` is running"),
        ("status --control-plane a:1", 2, "--identity"),
        ("ca issue --dir none --role agent --name a --out x", 1, "ca init"),
        (
            &unreachable("deploy typo.yaml"),
            1,
            "typo.yaml:1:1: pipelin: unknown key, did you mean \"pipeline\"?",
        ),
        (
            "status --control-plane 127.0.0.1 --identity operator",
            2,
            "invalid value '127.0.0.1' for '--control-plane <HOST:PORT,..>': expected host:port, such as 10.0.0.1:7400",
        ),
        (
            "login --token x --control-plane a:1,b",
            2,
            "invalid value 'b' for '--control-plane",
        ),
        (
            "restore x.backup --data-dir data --cluster-id c --identity operator",
            2,
            "--member-id <N>",
        ),
        (
            "restore x.backup --data-dir data --cluster-id c --member-id 1 --identity lost",
            1,
            "a backup has no certificates",
        ),
        ("explain No-Replica", 0, ""),
        ("explain no_replca", 2, "did you mean no_replica?"),
        (&unreachable("deploy notes.txt"), 2, "notes.txt"),
        (&unreachable("deploy none.yaml"), 1, "cannot read none.yaml"),
        (&unreachable("status"), 3, "the control plane is unavailable"),
    ] {
        user.run_line(line).assert_exit(code, &[words]);
    }
}

#[test]
fn an_unusable_interpreter_is_reported_at_the_start() {
    let user = User::new();
    for (python, why) in [
        ("/nonexistent", "No such file or directory"),
        ("no-such-python", "No such file or directory"),
        ("/usr/bin/false", "an empty program ended with exit status: 1"),
    ] {
        let result = user.run(&["up", "--port", "0", "--python", python]);
        let what = format!("the Python interpreter \"{python}\" cannot be used");
        result.assert_exit(1, &[&what, why, "hint: set --python to an interpreter"]);
        assert_eq!(entries(&user.path("tmp")), [""; 0]);
    }
}

#[test]
fn a_cluster_warns_that_it_ignores_the_keys_of_a_single_server() {
    let user = User::new();
    for name in ["MOSEC_KEYS", "MOSEC_KEYS_FILE"] {
        // The data directory is a file, so that the command ends by itself.
        let mut command = user.command(&["up", "--port", "0", "--data-dir", "pipeline.yaml"]);
        let result = CommandResult::from(command.env(name, "value").output().unwrap());
        let warning = format!("warning: a cluster ignores {name}: create keys with `mosectl key create`");
        assert!(result.err.contains(&warning), "{}", result.err);
    }
}

#[test]
fn a_port_in_use_is_reported_with_a_hint() {
    let user = User::new();
    let busy = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let port = busy.local_addr().unwrap().port().to_string();
    let result = user.run(&["up", "--port", &port]);
    let problem = format!("cannot listen on 127.0.0.1:{port}");
    result.assert_exit(1, &[&problem, "hint: choose another --port"]);
    assert_eq!(entries(&user.path("tmp")), [""; 0]);
}

#[test]
fn backups_can_be_piped() {
    let user = User::new();
    let up = user.start_cluster(&[]);
    let backup = user.command(&["backup", "-"]).output().unwrap();
    let report = String::from_utf8(backup.stderr).unwrap();
    assert!(
        backup.status.success() && report.contains("all checked"),
        "{report}"
    );
    assert_eq!(up.stop(Signal::TERM).0, Some(0));
    fs::write(user.path("whole"), &backup.stdout).unwrap();
    fs::write(user.path("half"), &backup.stdout[..backup.stdout.len() / 2]).unwrap();
    let checked = user.run(&["backup", "--check", "whole"]);
    checked.assert_output(&report);

    let run_with_input = |line: &str, file: &str| {
        let args: Vec<_> = line.split(' ').collect();
        let input = fs::File::open(user.path(file)).unwrap();
        CommandResult::from(user.command(&args).stdin(input).output().unwrap())
    };
    let checked = run_with_input("backup --check -", "whole");
    checked.assert_output(&report);
    let checked = run_with_input("backup --check -", "half");
    checked.assert_exit(1, &["standard-input-", "is truncated"]);
    let cluster = report.split_whitespace().nth(1).unwrap();
    let restore = format!("restore - --data-dir data --cluster-id {cluster} --member-id 1 --insecure");
    let restored = run_with_input(&restore, "whole");
    restored.assert_exit(0, &[]);
    assert!(user.path("data").is_dir() && !user.path("-").exists());
    assert_eq!(entries(&user.path("tmp")), [""; 0]);
}

#[test]
fn containers_get_new_tokens_if_their_previous_ones_are_invalid() {
    let user = User::new();
    let up = user.start_cluster(&[]);
    let programs = Path::new(env!("CARGO_BIN_EXE_mosectl")).parent().unwrap();
    let path = format!("{}:{}", programs.display(), std::env::var("PATH").unwrap());
    for role in ["agent", "gateway"] {
        fs::create_dir_all(user.path("tokens").join(role)).unwrap();
    }
    let run_script = || {
        let mut command = user.program("sh");
        command.arg(concat!(
            env!("CARGO_MANIFEST_DIR"),
            "/../../configs/compose/tokens.sh"
        ));
        command.env("PATH", &path).env("TOKENS", user.path("tokens"));
        let result = CommandResult::from(command.output().unwrap());
        result.assert_exit(0, &[]);
        ["agent", "gateway"]
            .map(|role| fs::read_to_string(user.path("tokens").join(role).join("token")).unwrap())
    };
    let first = run_script();
    assert!(first.iter().all(|token| token.starts_with("mosec1_")));
    assert_eq!(run_script(), first, "both are still valid");
    let revoked = user.run(&["token", "revoke", first[0].trim()]);
    revoked.assert_exit(0, &[]);
    let later = run_script();
    assert!(later[0] != first[0] && later[1] == first[1]);
    assert_eq!(run_script(), later);
    fs::remove_file(user.path("tokens/gateway/token")).unwrap();
    let last = run_script();
    assert!(last[0] == later[0] && last[1] != later[1]);
    let listed = user.run(&["token", "list", "--output", "json"]);
    let listed: serde_json::Value = serde_json::from_str(&listed.out).unwrap();
    assert_eq!(listed.as_array().unwrap().len(), 4);
    assert_eq!(up.stop(Signal::TERM).0, Some(0));
}
