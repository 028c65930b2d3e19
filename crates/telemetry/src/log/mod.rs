//! Sets up logging with `tracing`.

mod filter;
pub(crate) mod format;
pub(crate) mod pieces;
pub(crate) mod throttle;

use std::io::IsTerminal as _;
use std::sync::OnceLock;

use tracing_subscriber::fmt;

use crate::log::format::{JsonLines, TextLines};

static IS_JSON: OnceLock<bool> = OnceLock::new();

/// Format of log lines.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum LogFormat {
    /// Text on a terminal, otherwise one JSON object per line with MOSEC's keys.
    #[default]
    Auto,
    /// Always text, even if the output is not a terminal. MOSEC does this at level debug.
    Text,
}

/// Returns whether [`init_logging`] has chosen JSON.
pub fn logs_are_json() -> bool {
    IS_JSON.get() == Some(&true)
}

/// Writes log messages of `level` and above to standard error.
///
/// `level` is debug, info, warning, error, or a filter such as `mosec=debug,quinn=warn`. Further calls in the
/// same process have no effect.
pub fn init_logging(level: &str, format: LogFormat) {
    let is_terminal = std::io::stderr().is_terminal();
    // Respects `NO_COLOR` (https://no-color.org).
    let use_colors = is_terminal && std::env::var_os("NO_COLOR").is_none_or(|value| value.is_empty());
    let builder = fmt()
        .with_writer(std::io::stderr)
        .with_ansi(use_colors)
        .with_env_filter(filter::parse(level));
    let result = if *IS_JSON.get_or_init(|| format == LogFormat::Auto && !is_terminal) {
        builder.event_format(JsonLines).try_init()
    } else {
        builder.event_format(TextLines).try_init()
    };
    if result.is_err() {
        tracing::debug!("logging is already set up");
    }
}
