//! Tests files as Windows saves them, and the limits of pipelines.

use std::fs;

use crate::harness::{MANIFEST, User};

/// Returns `text` with CRLF in UTF-8 with a BOM, and in UTF-16.
fn windows_forms(text: &str) -> [Vec<u8>; 2] {
    let text = format!("\u{feff}{}", text.replace('\n', "\r\n"));
    let utf16 = text.encode_utf16().flat_map(u16::to_le_bytes).collect();
    [text.into(), utf16]
}

#[test]
fn manifests_tokens_and_certificates_from_windows_are_read() {
    let user = User::new();
    let _up = user.start_cluster(&[]);
    let url = format!("http://{}/", user.control_plane());
    let expected = user.run(&["plan", "-f", "pipeline.yaml"]).out;
    assert!(expected.starts_with("demo: a new pipeline"), "{expected}");
    fs::write(user.path("pasted.yaml"), MANIFEST.replace("only", "on\u{202e}ly")).unwrap();
    let pasted = user.run_line("plan pasted.yaml");
    pasted.assert_exit(0, &["stages[0].name: ", "invisible character"]);
    assert!(pasted.out.contains(r"on\u202ely"), "{}", pasted.out);
    for (form, name) in ["ann", "bob"].into_iter().enumerate() {
        let save = |path: &str, text: &str| fs::write(user.path(path), &windows_forms(text)[form]).unwrap();
        save("P.YAML", MANIFEST);
        save("token", &user.run(&["token", "create", "--role", "deployer"]).out);
        let connection = ["--control-plane", &url, "--identity", name];
        let login = user.run(&[&["login", "--token", "@token", "--name", name], &connection[..]].concat());
        login.assert_exit(0, &[]);
        for path in ["ca.pem", "cert.pem", "key.pem"].map(|file| format!("{name}/{file}")) {
            save(&path, &fs::read_to_string(user.path(&path)).unwrap());
        }
        let plan = user.run(&[&["plan", "-f", "P.YAML"], &connection[..]].concat());
        assert_eq!(plan.out, expected, "{}", plan.err);
    }
}

#[test]
fn plan_and_deploy_have_the_same_limit() {
    let user = User::new();
    let _up = user.start_cluster(&[]);
    let run = |command: &str, manifest: &str| {
        fs::write(user.path("p.yaml"), manifest).unwrap();
        user.run_line(command)
    };
    let with_env = |bytes| MANIFEST.replace("m:C", &format!("m:C\n    env: [{{A: {}}}]", "x".repeat(bytes)));
    let error = run("plan -f p.yaml", &with_env(100_000)).err;
    let (_, rest) = error.split_once("the pipeline takes ").expect(&error);
    let total: usize = rest.split(' ').next().unwrap().parse().unwrap();
    let largest = 100_000 - (total - 65_000);
    assert_eq!(run("plan -f p.yaml", &with_env(largest)).code, Some(0));
    let deployed = run("deploy p.yaml --timeout 1s", &with_env(largest));
    assert!(deployed.err.contains("is accepted"), "{}", deployed.err);

    let stages: String = (0..256)
        .map(|n| format!("  - {{name: s{n}, engine: 'e {{port}}'}}\n"))
        .collect();
    let many =
        format!("pipeline: demo\nsource: service\nroutes: [{{path: /a, stages: s0}}]\nstages:\n{stages}");
    for (manifest, part) in [(with_env(largest + 1), "for `env`"), (many, "for stages")] {
        for command in ["plan -f p.yaml", "deploy p.yaml"] {
            let error = run(command, &manifest).err;
            assert!(
                error.contains("the maximum is 65000") && error.contains(part),
                "{error}"
            );
        }
    }

    fs::File::create(user.path("huge.yaml"))
        .unwrap()
        .set_len(1 << 30)
        .unwrap();
    let error = user.run(&["plan", "-f", "huge.yaml"]).err;
    assert!(
        error.ends_with("because: the file is larger than the limit of 4 MiB\n"),
        "{error}"
    );
}
