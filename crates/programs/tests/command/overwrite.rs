//! Tests that commands keep the files of users.

use std::fs;

use rustix::process::Signal;

use crate::harness::User;

fn run(user: &User, line: &str) -> (Option<i32>, String) {
    let result = user.run_line(line);
    (result.code, result.err)
}

#[test]
fn ca_init_keeps_each_half_of_a_certificate_authority() {
    for (removed, kept) in [("ca/ca-key.pem", "ca/ca.pem"), ("ca/ca.pem", "ca/ca-key.pem")] {
        let user = User::new();
        assert_eq!(run(&user, "ca init --dir ca").0, Some(0));
        let before = fs::read(user.path(kept)).unwrap();
        fs::remove_file(user.path(removed)).unwrap();
        let (code, error) = run(&user, "ca init --dir ca");
        assert!(code == Some(1) && error.contains(kept), "{error}");
        assert_eq!(fs::read(user.path(kept)).unwrap(), before);
        assert!(!user.path(removed).exists());
    }
}

#[test]
fn ca_issue_keeps_the_files_of_another_cluster() {
    let user = User::new();
    let issue = |options: &str| run(&user, &format!("ca issue --role admin --name admin {options}")).0;
    assert_eq!(
        (run(&user, "ca init --dir a").0, run(&user, "ca init --dir b").0),
        (Some(0), Some(0))
    );
    assert_eq!(issue("--dir a --out me"), Some(0));
    let read = |name: &str| fs::read(user.path(name)).unwrap();
    let before = (read("a/ca.pem"), read("me/key.pem"));
    assert_eq!(
        (issue("--dir b --out a"), issue("--dir b --out a --replace")),
        (Some(1), Some(1))
    );
    let (code, note) = run(&user, "ca issue --role admin --name admin --dir b --out me");
    assert_eq!((code, read("me/ca.pem")), (Some(0), read("b/ca.pem")));
    let (_, kept) = note.trim().split_once("is now in ").unwrap();
    assert_eq!((read("a/ca.pem"), read(&format!("{kept}/key.pem"))), before);
}

#[test]
fn up_and_login_keep_files_with_the_names_that_they_use() {
    let user = User::new();
    let names = ["service/.gitignore", "service/lock", "me.new/notes"];
    fs::create_dir(user.path("me.new")).unwrap();
    names
        .iter()
        .for_each(|name| fs::write(user.path(name), "mine").unwrap());
    let up = user.start_cluster(&["--data-dir", "service"]);
    let token = user.run(&["token", "create", "--role", "viewer"]).out;
    let (code, error) = run(
        &user,
        &format!(
            "login --name ann --identity me --control-plane {} --token {}",
            user.control_plane(),
            token.trim()
        ),
    );
    assert_eq!(code, Some(0), "{error}");
    up.stop(Signal::TERM);
    for name in names {
        assert_eq!(fs::read_to_string(user.path(name)).unwrap(), "mine", "{name}");
    }
}
