//! Reports that a Rust test cannot run on this machine. Test programs of several crates include this file.

const ALLOWED: &str = include_str!("allowed.txt");

/// Prints why the running test returns early.
///
/// # Panics
///
/// Panics in CI, unless `allowed.txt` lists the test.
pub(crate) fn skip(reason: &str) {
    let thread = std::thread::current();
    let test = thread.name().unwrap_or_default();
    let is_ci = std::env::var("CI").is_ok_and(|value| !["", "false"].contains(&value.as_str()));
    let mut entries = ALLOWED.lines().filter_map(|line| line.split_once("  "));
    assert!(
        !is_ci || entries.any(|(start, _)| test.starts_with(start)),
        "{test} skipped in CI ({reason}): make it run, or list it in tests/support/skips/allowed.txt"
    );
    eprintln!("skipped: {reason}");
}
