//! The progress of a replica that starts.

use std::fmt;

use mosec_cli::terminal::sanitize_output;
use mosec_types::StartProgress;
use serde::Serialize;

#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub(crate) struct StartReport {
    /// `downloading`, `installing`, `waiting`, `loading` or `warming up`.
    pub(crate) phase: &'static str,
    /// Seconds since this start began.
    pub(crate) seconds: u64,
    /// The last line of its output; empty if there is none.
    pub(crate) last_line: String,
}

impl StartReport {
    pub(super) fn without_volatile_fields(&self) -> Self {
        Self {
            phase: self.phase,
            seconds: 0,
            last_line: String::new(),
        }
    }
}

impl From<&StartProgress> for StartReport {
    fn from(start: &StartProgress) -> Self {
        Self {
            phase: start.phase.name(),
            seconds: start.elapsed.as_secs(),
            last_line: sanitize_output(&start.last_line, false),
        }
    }
}

/// Example: `loading (2:05): shard 3 of 6`.
impl fmt::Display for StartReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{} ({}:{:02})",
            self.phase,
            self.seconds / 60,
            self.seconds % 60
        )?;
        match self.last_line.as_str() {
            "" => Ok(()),
            line => write!(f, ": {line}"),
        }
    }
}
