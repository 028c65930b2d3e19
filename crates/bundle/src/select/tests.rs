use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

use proptest::prelude::*;
use proptest::sample::{Index, select as one_of};
use proptest::test_runner::RngSeed;
use tempfile::TempDir;

use crate::pack::tests::{bundled_paths, dir_with};
use crate::select::repository::git;
use crate::select::select;
use crate::select::selection::{Reason, Warning};

/// Creates a repository with these files. Its `core.excludesFile` is `.git/global`, instead of the user's.
fn repository_with(files: &[(&str, &str)]) -> TempDir {
    let root = dir_with(files);
    init(root.path());
    root
}

fn init(dir: &Path) {
    git(dir, &["init", "--template="]).unwrap();
    git(dir, &["config", "core.excludesFile", ".git/global"]).unwrap();
}

fn track(dir: &Path, files: &[&str]) {
    git(dir, &[&["update-index", "--add", "--"], files].concat()).unwrap();
}

fn selected(root: &Path) -> Vec<String> {
    let selection = select(root).unwrap();
    selection.files().map(|path| path.display().to_string()).collect()
}

fn assert_same_as_git(root: &Path) {
    let listed = git(
        root,
        &["ls-files", "-z", "--cached", "--others", "--exclude-standard"],
    )
    .unwrap();
    let listed = String::from_utf8(listed).unwrap();
    let expected: BTreeSet<_> = listed.split_terminator('\0').map(str::to_owned).collect();
    let found = BTreeSet::from_iter(selected(root));
    let differences: Vec<_> = found.symmetric_difference(&expected).collect();
    let patterns = fs::read_to_string(root.join(".gitignore"));
    assert!(differences.is_empty(), "{differences:?} with {patterns:?}");
}

const NAMES: [&str; 18] = [
    "a", "b", "ab", "A", "1", "a.b", "a ", " ", "{a,b}", "[a", "]", "-", "!a", "#a", "\\", "*", "é", "^",
];

/// Returns files with all [`NAMES`] in several directories.
fn tree() -> Vec<String> {
    let dirs = ["", "d/", "d/d/", "d/e/", "e/d/e/"].into_iter();
    dirs.flat_map(|dir| NAMES.map(|name| format!("{dir}{name}")))
        .collect()
}

fn repository_with_tree(more: &[(&str, &str)]) -> TempDir {
    let tree = tree();
    let files: Vec<_> = tree.iter().map(|path| (path.as_str(), "")).collect();
    repository_with(&[&files, more].concat())
}

#[test]
fn unusual_patterns_mean_the_same_as_in_git() {
    let root = repository_with_tree(&[]);
    let patterns = r"{a,b} {{a}} {a [a a\ \\ d\/ [b-a] []] [!]] [a\]] [\\] [a-] [--1] [\^] d[!x]a d[/]a [[:upper:]]
        [![:alpha:]] [[:punct:][:digit:]] [[:nothing:]] [[:a] ***/a d/***/a d/** **/ ** /** d/**/ **b ?? [à-ü]? \!a \#a \*
        d//a // / !";
    for pattern in patterns
        .split_whitespace()
        .chain(["a ", "a\\  ", "\\ ", "a\t", " a"])
    {
        fs::write(root.path().join(".gitignore"), pattern).unwrap();
        assert_same_as_git(root.path());
    }
}

fn ignore_file() -> impl Strategy<Value = String> {
    let members = prop::collection::vec(
        one_of(&["a", "b", "-", "]", "!", "^", "\\", "[", "/", "[:alpha:]"][..]),
        1..4,
    );
    let component = prop_oneof![
        4 => one_of(&["d", "e", "*", "**", "?", "a*", "*b", "*.{a,b}", "\\*", "a\\ "][..]).prop_map(str::to_owned),
        2 => one_of(&NAMES[..]).prop_map(str::to_owned),
        2 => members.prop_map(|members| format!("[{}]", members.concat())),
    ];
    let line = (
        one_of(&["", "", "", "!", "/", "!/"][..]),
        prop_oneof![
            prop::collection::vec(component.clone(), 1),
            prop::collection::vec(component, 2..4)
        ],
        one_of(&["", "", "", "/", " "][..]),
    );
    let line = line.prop_map(|(start, components, end)| format!("{start}{}{end}\n", components.join("/")));
    prop::collection::vec(line, 0..5).prop_map(|lines| lines.concat())
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

    #[test]
    fn every_pattern_can_be_translated(line in r"[-a!^/*?:{}\[\]\\ é]{0,12}") {
        if let Some(glob) = crate::select::git_patterns::translate(&line) {
            let mut builder = ignore::gitignore::GitignoreBuilder::new("/");
            prop_assert!(builder.add_line(None, &glob).is_ok_and(|builder| builder.build().is_ok()), "{glob}");
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), cases: 40, ..ProptestConfig::default() })]

    #[test]
    fn the_selection_equals_that_of_git(
        texts in prop::collection::vec(ignore_file(), 4),
        tracked in prop::collection::vec(any::<Index>(), 0..4),
    ) {
        let names = [".gitignore", "d/.gitignore", ".git/info/exclude", ".git/global"];
        let files: Vec<_> = names.into_iter().zip(texts.iter().map(String::as_str)).collect();
        let (root, tree) = (repository_with_tree(&files), tree());
        let tracked: Vec<_> = tracked.iter().map(|index| index.get(&tree).as_str()).collect();
        track(root.path(), &tracked);
        assert_same_as_git(root.path());
    }
}

#[test]
fn subdirectories_and_worktrees_use_the_rules_of_their_repository() {
    let root = repository_with(&[
        (".git/info/exclude", "/app/secret\n*.BIN\n"),
        ("app/secret", ""),
        ("app/tracked.bin", ""),
        ("app/other.bin", ""),
        ("app/deleted", ""),
    ]);
    git(root.path(), &["config", "core.ignoreCase", "true"]).unwrap();
    track(root.path(), &["app/tracked.bin", "app/deleted"]);
    fs::remove_file(root.path().join("app/deleted")).unwrap();
    assert_eq!(selected(&root.path().join("app")), ["tracked.bin"]);

    let commit = "-c user.name=a -c user.email=a@b -c commit.gpgSign=false commit --no-verify -am a";
    git(root.path(), &commit.split(' ').collect::<Vec<_>>()).unwrap();
    git(root.path(), &["worktree", "add", "second"]).unwrap();
    fs::write(root.path().join("second/app/secret"), "").unwrap();
    assert_eq!(selected(&root.path().join("second")), ["app/tracked.bin"]);
}

#[test]
fn a_repository_in_the_directory_has_its_own_rules() {
    let root = repository_with(&[
        (".gitignore", "*.txt\n"),
        ("lib/.gitignore", "*.bin\n"),
        ("lib/a.txt", ""),
        ("lib/b.bin", ""),
        ("lib/c.bin", ""),
    ]);
    init(&root.path().join("lib"));
    track(&root.path().join("lib"), &["b.bin"]);
    assert_eq!(
        selected(root.path()),
        [".gitignore", "lib/.gitignore", "lib/a.txt", "lib/b.bin"]
    );
}

#[test]
fn a_directory_that_git_ignores_can_be_packed() {
    for rules in [(".gitignore", "build/\n"), (".git/info/exclude", "*\n")] {
        let root = repository_with(&[rules, ("build/app/a.py", "")]);
        assert_eq!(selected(&root.path().join("build/app")), ["a.py"]);
    }
}

#[test]
fn mosecignore_overrides_every_rule_of_git() {
    let patterns = "/.*ignore\n*.{md,txt}\n!local.bin\n!models/small/*.onnx\n!data/**/*.csv\n!empty/none\n";
    let root = repository_with(&[
        (".mosecignore", patterns),
        (".gitignore", "models/\ndata/\nempty/\n"),
        (".git/info/exclude", "*.bin\n"),
        ("tracked.md", ""),
        ("local.bin", ""),
        ("models/small/a.onnx", ""),
        ("models/small/a.pt", ""),
        ("models/large/local.bin", ""),
        ("data/a/b/c.csv", ""),
        ("empty/other", ""),
    ]);
    track(root.path(), &["tracked.md"]);
    assert_eq!(
        selected(root.path()),
        ["data/a/b/c.csv", "local.bin", "models/small/a.onnx"]
    );
    let left_out = select(root.path()).unwrap().left_out;
    let ignored = left_out
        .iter()
        .filter(|entry| matches!(entry.reason, Reason::Git(_)));
    let ignored: Vec<_> = ignored.map(|entry| entry.path.to_str().unwrap()).collect();
    assert_eq!(ignored, ["empty", "models/large", "models/small/a.pt"]);
}

#[test]
fn a_conda_environment_is_packed_only_on_purpose() {
    let root = dir_with(&[("env/conda-meta/history", "")]);
    assert_eq!(bundled_paths(root.path()), [""; 0]);
    fs::write(root.path().join(".mosecignore"), "!/env/").unwrap();
    assert_eq!(selected(root.path()), [".mosecignore", "env/conda-meta/history"]);
}

#[test]
fn files_that_may_be_selected_by_mistake_cause_warnings() {
    let names = ".env .env.example .env.prod a/dev.env confirmed.env ignored.env environment.py a.key b.key";
    let mut files: Vec<_> = names.split(' ').map(|name| (name, "")).collect();
    files.extend([
        (".gitignore", "ignored.env\n*.{key,crt}"),
        (".mosecignore", "!/confirmed.env"),
    ]);
    let expected = [
        Warning::EnvFile(".env".into()),
        Warning::EnvFile(".env.prod".into()),
        Warning::EnvFile("a/dev.env".into()),
        Warning::Braces {
            pattern: "*.{key,crt}".into(),
            path: "a.key".into(),
        },
    ];
    assert_eq!(select(dir_with(&files).path()).unwrap().warnings, expected);
}

#[test]
fn ignore_files_apply_if_git_fails() {
    let root = dir_with(&[(".git/info/exclude", "secret"), ("secret", ""), ("a.py", "")]);
    assert_eq!(selected(root.path()), ["a.py"]);
    let warnings = select(root.path()).unwrap().warnings;
    assert!(
        matches!(warnings[..], [Warning::GitFailed { .. }]),
        "{warnings:?}"
    );
}
