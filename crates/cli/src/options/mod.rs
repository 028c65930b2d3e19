//! Options that several commands have.

pub mod file;
pub mod http;
pub mod stdio;
pub mod uploads;

use std::time::Duration;

use anyhow::Context as _;
use clap::ValueEnum;
use mosec_types::units;
use serde::Serialize;

use crate::failure::Result;
use crate::old_names::with_old_fields;
use crate::terminal;

/// Format of the result of a command. With JSON, standard output gets nothing else.
#[derive(Debug, Clone, Copy, Default, ValueEnum)]
pub enum Output {
    /// Human-readable text.
    #[default]
    #[value(alias = "text")]
    Table,
    /// JSON, described in docs/reference/mosectl.md.
    Json,
}

impl Output {
    /// Returns `value` as JSON, or as the table that `render` creates.
    pub fn format<T: Serialize + ?Sized>(
        self,
        value: &T,
        render: impl FnOnce(&T) -> String,
    ) -> Result<String> {
        Ok(match self {
            Self::Table => mosec_types::text::invisible::escape(&render(value)),
            Self::Json => {
                let text = with_old_fields(value).and_then(|json| serde_json::to_string_pretty(&json));
                text.context("cannot write JSON")? + "\n"
            }
        })
    }

    /// Prints the result of a command: `value` as JSON, or else `text`.
    pub fn print<T: Serialize + ?Sized>(self, value: &T, text: &str) -> Result {
        Ok(terminal::print(&self.format(value, |_| text.to_owned())?)?)
    }

    /// Prints a step that precedes the result. With JSON, it goes to standard error.
    pub fn print_step(self, text: &str) -> Result {
        match self {
            Self::Table => terminal::print(text)?,
            Self::Json => terminal::print_to_stderr(text),
        }
        Ok(())
    }

    /// Prints the reports of a list of records.
    pub fn print_list<R, T: From<R> + Serialize>(
        self,
        records: Vec<R>,
        render: impl FnOnce(&[T]) -> String,
    ) -> Result {
        let reports: Vec<_> = records.into_iter().map(T::from).collect();
        Ok(terminal::print(&self.format(&reports[..], render)?)?)
    }
}

pub fn parse_timeout(text: &str) -> Result<Duration, String> {
    match units::parse_duration(text)? {
        Duration::ZERO => Err("expected a time above zero".into()),
        timeout => Ok(timeout),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_timeout_must_be_above_zero() {
        assert_eq!(parse_timeout("2m"), Ok(Duration::from_secs(120)));
        assert!(parse_timeout("0s").is_err() && parse_timeout("120").is_err());
    }
}
