//! Tests `mosectl secret`, and the files with its key.

use std::fs::{self, File};
use std::io::{Read as _, Write as _};
use std::process::Stdio;

use mosec_tests::Process;
use rustix::fs::{Mode, OFlags, open};
use rustix::process::Signal;
use rustix::pty::{OpenptFlags, grantpt, openpt, ptsname, unlockpt};
use rustix::termios::{LocalModes, tcgetattr};
use serde_json::{Value, json};

use crate::harness::{CommandResult, User};

const VALUE: &str = "hf_SecretValue";

fn list(user: &User) -> Value {
    serde_json::from_str(&user.run_line("secret list --output json").out).unwrap()
}

#[test]
fn secrets_are_managed_without_showing_values_and_need_their_key() {
    let user = User::new();
    let up = user.start_cluster(&["--data-dir", "data"]);
    fs::write(user.path("value"), format!("{VALUE}\n")).unwrap();
    fs::write(user.path("large"), "x".repeat(24 * 1024 + 1)).unwrap();
    let mut piped = user.command(&["secret", "set", "hf", "--pipelines", "demo,a-*"]);
    let piped = piped.stdin(File::open(user.path("value")).unwrap()).output();
    CommandResult::from(piped.unwrap()).assert_output("secret hf is set\n");
    for line in ["hf --from-file value --rollout", "other --from-env TMPDIR"] {
        user.run_line(&format!("secret set {line}")).assert_exit(0, &[]);
    }
    let secrets = list(&user);
    assert_eq!(
        (&secrets[0]["pipelines"], &secrets[1]["pipelines"]),
        (&json!(["a-*", "demo"]), &Value::Null)
    );
    for (line, code, words) in [
        ("hf VALUE", 2, "never an argument"),
        ("hf -VALUE", 2, "never an argument"),
        ("hf=VALUE", 2, "never an argument"),
        ("hf --from-literal=VALUE", 2, "never an argument"),
        ("hf --from-env VALUE", 2, "without `$`"),
        ("hf --from-file VALUE", 1, "No such file"),
        ("hf", 2, "the value is empty"),
        ("hf --from-file large", 2, "limit of 24 KiB"),
        ("hf --from-file /dev/zero", 2, "limit of 24 KiB"),
        (
            "none --keep-value --all-pipelines",
            1,
            "secret none does not exist",
        ),
    ] {
        let result = user.run_line(&format!("secret set {}", line.replace("VALUE", VALUE)));
        result.assert_exit(code, &[words]);
        assert!(!result.err.contains(VALUE), "{}", result.err);
    }
    assert_eq!(list(&user), secrets);
    user.run_line("secret delete other")
        .assert_output("deleted secret other\n");
    user.run_line("rollout restart demo")
        .assert_exit(1, &["there is no pipeline demo"]);
    let audit = user.run(&["audit"]).out;
    for action in [
        "set secret hf (pipelines: a-*,demo)",
        "delete secret other",
        "restart demo",
    ] {
        assert!(audit.contains(action), "{audit}");
    }
    let key = secrets[0]["key"].as_str().unwrap();
    let backup = user.run_line("backup file").out;
    assert!(
        backup.contains(&format!("secrets 1, which need the secrets key {key}")),
        "{backup}"
    );
    up.stop(Signal::TERM);

    user.run_line("secret keygen new.key").assert_exit(0, &[]);
    user.run_line("secret keygen new.key")
        .assert_exit(1, &["File exists"]);
    let up = user.start_cluster(&["--data-dir", "data", "--secrets-key", "new.key"]);
    assert_eq!(list(&user)[0]["readable"], false);
    let status = user.run_line("cluster status").out;
    assert!(
        status.contains(&format!("member 1 lacks the secrets key {key}")),
        "{status}"
    );
    user.run_line("secret rekey")
        .assert_exit(1, &["cannot decrypt these secrets: hf"]);
    up.stop(Signal::TERM);

    let both = ["new.key", "config/mosec/up-secrets.key"].map(|name| fs::read(user.path(name)).unwrap());
    fs::write(user.path("new.key"), both.concat()).unwrap();
    let _up = user.start_cluster(&["--data-dir", "data", "--secrets-key", "new.key"]);
    user.run_line("secret rekey").assert_exit(0, &[]);
    let secrets = list(&user);
    assert!(
        secrets[0]["readable"] == true && secrets[0]["key"] != key,
        "{secrets}"
    );
}

#[test]
fn a_terminal_never_shows_the_value() {
    let user = User::new();
    let _up = user.start_cluster(&[]);
    for (typed, code) in [
        (format!("{VALUE}\r"), 0),
        (format!("{VALUE}\r{VALUE}\r"), 2),
        (format!("{VALUE}\x03"), 130),
        // Nothing remains after these corrections.
        (format!("{VALUE}\x15ä\x7f\r"), 2),
    ] {
        let mut terminal = File::from(openpt(OpenptFlags::RDWR | OpenptFlags::NOCTTY).unwrap());
        grantpt(&terminal).and_then(|()| unlockpt(&terminal)).unwrap();
        let name = ptsname(&terminal, Vec::new()).unwrap();
        let side = || {
            open(
                &name,
                OFlags::RDWR | OFlags::NOCTTY | OFlags::CLOEXEC,
                Mode::empty(),
            )
            .unwrap()
        };
        let mut command = user.command(&["secret", "set", "hf"]);
        let mut process = Process(
            command
                .stdin(side())
                .stderr(side())
                .stdout(Stdio::null())
                .spawn()
                .unwrap(),
        );
        drop(command);
        let mut prompt = *b"value of secret hf: ";
        terminal.read_exact(&mut prompt).unwrap();
        assert_eq!(&prompt, b"value of secret hf: ");
        terminal.write_all(typed.as_bytes()).unwrap();
        // On macOS, a process cannot close its terminal until the output has been read.
        let mut shown = Vec::new();
        // Reading fails at the end, because the other side is closed.
        let _ = terminal.read_to_end(&mut shown);
        assert_eq!(process.0.wait().unwrap().code(), Some(code), "{typed:?}");
        assert!(
            tcgetattr(&terminal)
                .unwrap()
                .local_modes
                .contains(LocalModes::ECHO)
        );
        assert!(!shown.is_empty() && !String::from_utf8_lossy(&shown).contains(VALUE));
    }
}

#[test]
fn compose_gives_new_and_existing_clusters_one_key() {
    let user = User::new();
    let script = include_str!("../../../../configs/compose/init.sh").replace(" /cluster/", " cluster/");
    let script = script
        .replace("\"/cluster/", "\"cluster/")
        .replace("=/cluster/", "=cluster/");
    let dirs =
        ["control-1", "control-2", "control-3", "ca", "admin"].map(|dir| user.path("cluster").join(dir));
    dirs.iter().for_each(|dir| fs::create_dir_all(dir).unwrap());
    let programs = std::path::Path::new(env!("CARGO_BIN_EXE_mosectl"))
        .parent()
        .unwrap();
    let init = || {
        let mut command = user.program("sh");
        command.args(["-c", &script]).env("MOSEC_CLUSTER", "c");
        command.env("PATH", format!("{}:/usr/bin:/bin", programs.display()));
        CommandResult::from(command.output().unwrap()).assert_exit(0, &[]);
        let key = fs::read(dirs[3].join("secrets.key")).unwrap();
        for dir in &dirs[..3] {
            assert_eq!(fs::read(dir.join("secrets.key")).unwrap(), key);
            let settings = fs::read_to_string(dir.join("control-plane.env")).unwrap();
            assert_eq!(
                settings
                    .matches("\nMOSEC_SECRETS_KEY=/etc/mosec/secrets.key\n")
                    .count(),
                1
            );
        }
        key
    };
    let first = init();
    fs::remove_file(dirs[3].join("secrets.key")).unwrap();
    assert_eq!(init(), first, "the key of the members is kept");
    // The volumes of a release without secrets.
    dirs[..4]
        .iter()
        .for_each(|dir| fs::remove_file(dir.join("secrets.key")).unwrap());
    dirs[..3]
        .iter()
        .for_each(|dir| fs::write(dir.join("control-plane.env"), "MOSEC_MEMBER_ID=1").unwrap());
    assert_ne!(init(), first);
}
