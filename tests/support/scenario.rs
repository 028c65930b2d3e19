//! Runs the scenario files of a policy. The unit tests of several crates include this file.
//!
//! A scenario is a text with commands, each of which is followed by its expected output:
//!
//! ```text
//! # A comment explains the next step.
//! > command name=value flag
//! the output
//! ```
//!
//! With `UPDATE=1`, a test writes the actual output to its files.

use std::collections::BTreeMap;
use std::path::Path;
use std::str::FromStr;
use std::time::Duration;

/// A policy with its surroundings. Each file begins with the default value.
pub(crate) trait Scenario: Default {
    /// Runs a command, and returns the lines of its output.
    fn run(&mut self, name: &str, arguments: &mut Arguments) -> Vec<String>;
}

/// The arguments of a command that have not been read yet.
pub(crate) struct Arguments<'a> {
    line: &'a str,
    values: BTreeMap<&'a str, &'a str>,
}

impl Arguments<'_> {
    pub(crate) fn flag(&mut self, name: &str) -> bool {
        self.values.remove(name).is_some()
    }

    pub(crate) fn optional<T: FromStr>(&mut self, name: &str) -> Option<T> {
        let value = self.values.remove(name)?.parse();
        Some(value.unwrap_or_else(|_| panic!("invalid value of `{name}` in `{}`", self.line)))
    }

    pub(crate) fn required<T: FromStr>(&mut self, name: &str) -> T {
        self.optional(name)
            .unwrap_or_else(|| panic!("`{}` needs `{name}=`", self.line))
    }

    /// Reads a time with a unit, such as `100ms`.
    pub(crate) fn duration(&mut self, name: &str) -> Option<Duration> {
        let time = mosec_types::units::parse_duration(self.values.remove(name)?);
        Some(time.unwrap_or_else(|error| panic!("invalid `{name}` in `{}`: {error}", self.line)))
    }
}

/// Runs each file in a directory of the crate.
///
/// # Panics
///
/// Panics if an output differs, or if the directory has no files.
pub(crate) fn run_files<S: Scenario>(directory: &str) {
    let directory = Path::new(env!("CARGO_MANIFEST_DIR")).join(directory);
    let files = Vec::from_iter(directory.read_dir().expect("cannot list the scenarios"));
    assert!(!files.is_empty(), "{} is empty", directory.display());
    for file in files {
        let path = file.expect("cannot list the scenarios").path();
        let expected = std::fs::read_to_string(&path).expect("cannot read a scenario");
        let actual = replay::<S>(&expected);
        if std::env::var_os("UPDATE").is_some() {
            std::fs::write(&path, actual).expect("cannot write a scenario");
        } else {
            assert!(
                actual.lines().eq(expected.lines()),
                "{} has another output. If that is intended, run the test with UPDATE=1:\n\n{actual}",
                path.display()
            );
        }
    }
}

/// Returns the text with the actual output in place of the expected one.
fn replay<S: Scenario>(text: &str) -> String {
    let mut scenario = S::default();
    let mut lines = Vec::new();
    for line in text.lines() {
        if line.is_empty() || line.starts_with('#') {
            lines.push(line.to_owned());
        } else if let Some(command) = line.strip_prefix("> ") {
            lines.push(line.to_owned());
            lines.extend(run_command(&mut scenario, command));
        }
    }
    lines.join("\n") + "\n"
}

fn run_command(scenario: &mut impl Scenario, line: &str) -> Vec<String> {
    let mut words = line.split_whitespace();
    let name = words.next().unwrap_or_default();
    let values = words.map(|word| word.split_once('=').unwrap_or((word, "")));
    let mut arguments = Arguments {
        line,
        values: values.collect(),
    };
    let output = scenario.run(name, &mut arguments);
    let unknown = arguments.values.keys();
    assert!(unknown.len() == 0, "unknown arguments in `{line}`: {unknown:?}");
    output
}
