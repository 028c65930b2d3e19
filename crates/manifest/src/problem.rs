//! Problems in a manifest, with their positions in the file.

use std::fmt;

use crate::yaml::Position;

/// Maximum number of problems that are shown. More would not fit on a screen.
pub(super) const MAX_SHOWN: usize = 20;
/// Maximum length of a message, in characters. Some contain a value of any length.
const MAX_MESSAGE_CHARS: usize = 500;

/// One problem.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Problem {
    /// Line and column, both starting at 1, if known.
    pub(crate) position: Option<(u64, u64)>,
    /// Key with the problem, such as `stages[1].replicas`. Empty for the whole file.
    pub(crate) key: String,
    pub(crate) message: String,
}

/// All problems that were found in a manifest, in the order of the file.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub struct ManifestError {
    pub(crate) file: String,
    pub(crate) problems: Vec<Problem>,
    /// Lines that may explain the problems.
    pub(crate) warnings: Vec<String>,
}

impl ManifestError {
    pub(super) fn new(file: &str, mut problems: Vec<Problem>) -> Self {
        problems.sort_by_key(|problem| problem.position);
        Self {
            file: file.to_owned(),
            problems,
            warnings: Vec::new(),
        }
    }

    pub(super) fn single(file: &str, key: &str, position: Position, message: impl Into<String>) -> Self {
        let problem = Problem {
            position,
            key: key.to_owned(),
            message: message.into(),
        };
        Self::new(file, vec![problem])
    }
}

impl Problem {
    /// Returns one line that starts with the place in `file`.
    pub(super) fn describe(&self, file: &str) -> String {
        let position = self.position.map(|(line, column)| format!(":{line}:{column}"));
        let key = (!self.key.is_empty()).then(|| format!(": {}", self.key));
        let whole = mosec_types::requirements::hide_passwords(&self.message);
        let mut message: String = whole.chars().take(MAX_MESSAGE_CHARS).collect();
        if message.len() < whole.len() {
            message += "...";
        }
        format!(
            "{file}{}{}: {message}",
            position.unwrap_or_default(),
            key.unwrap_or_default()
        )
    }
}

impl fmt::Display for ManifestError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let shown = self.problems.iter().take(MAX_SHOWN);
        let mut lines: Vec<_> = shown.map(|problem| problem.describe(&self.file)).collect();
        if self.problems.len() > MAX_SHOWN {
            lines.push(format!("{}: further problems are not shown", self.file));
        }
        lines.extend(self.warnings.iter().map(|warning| format!("warning: {warning}")));
        f.write_str(&lines.join("\n"))
    }
}
