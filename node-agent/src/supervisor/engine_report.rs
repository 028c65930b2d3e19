//! Reads the report about an engine that has failed. Pure.
//!
//! The Python packages of all releases send only a sentence, and no other file reads it. `_engines/reports.py` writes it.
//! The tests of both files use the examples in `engine_reports.json`.

/// How the main process of an engine has ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[cfg_attr(test, derive(serde::Deserialize), serde(rename_all = "snake_case"))]
pub(super) enum EngineEnd {
    Code(i32),
    Signal(i32),
}

/// Why an engine has not become ready.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[cfg_attr(test, derive(serde::Deserialize), serde(rename_all = "snake_case"))]
pub(super) enum StartFailure {
    /// The program of its command does not exist.
    MissingProgram,
    /// Its process has ended, and only its output has the cause.
    EarlyEnd,
    /// Its `start_timeout` has expired.
    Timeout,
}

impl EngineEnd {
    /// Returns `None` if the report is about another failure, such as that of a health check.
    pub(super) fn from_report(report: &str) -> Option<Self> {
        if let Some(code) = number_after("the engine exited with code ", report) {
            return Some(Self::Code(code));
        }
        number_after("the engine was killed by signal ", report).map(Self::Signal)
    }

    /// Returns the signal that has ended the engine, or the command of its shell.
    pub(super) fn signal(self) -> Option<i32> {
        match self {
            Self::Signal(signal) => Some(signal),
            // A shell adds 128 to the signal that has ended its command.
            Self::Code(code @ 129..160) => Some(code - 128),
            Self::Code(_) => None,
        }
    }
}

impl StartFailure {
    /// Returns `None` if the report is about another failure, or already has advice about a missing program.
    pub(super) fn from_report(report: &str) -> Option<Self> {
        if report.ends_with("': No such file or directory") {
            return Some(Self::MissingProgram);
        }
        if report.contains("read its output") {
            return Some(Self::EarlyEnd);
        }
        if report.starts_with("the engine was not ready within") {
            return Some(Self::Timeout);
        }
        None
    }
}

fn number_after(start: &str, report: &str) -> Option<i32> {
    let rest = report.strip_prefix(start)?;
    rest.split(' ').next()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(serde::Deserialize)]
    struct Example {
        report: String,
        end: Option<EngineEnd>,
        start_failure: Option<StartFailure>,
    }

    #[test]
    fn the_reports_of_the_python_package_are_understood() {
        let examples: Vec<Example> = serde_json::from_str(include_str!("engine_reports.json")).unwrap();
        for example in examples {
            let report = &example.report;
            assert_eq!(EngineEnd::from_report(report), example.end, "{report}");
            assert_eq!(
                StartFailure::from_report(report),
                example.start_failure,
                "{report}"
            );
        }
    }
}
