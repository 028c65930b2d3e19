//! Formats API keys for `mosectl key list`.

use mosec_api::proto;
use mosec_cli::format::{dash, format_time, new_table};
use mosec_cli::terminal::sanitize;
use serde::Serialize;

/// API key. Scripts parse this as JSON, so do not remove or rename fields.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub(crate) struct KeyReport {
    name: String,
    /// `valid` or `expired`.
    state: &'static str,
    rate: Option<String>,
    parallel: Option<u32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    tokens: Option<String>,
    /// Such as `["chat", "team-a-*"]`. Null if the key is valid for all pipelines.
    pipelines: Option<Vec<String>>,
    /// Time in UTC, in RFC 3339 format.
    expires: Option<String>,
    created: String,
    created_by: Option<String>,
    /// The key whose jobs this one shares: its name, or `sha256:HASH` if it is not listed.
    #[serde(skip_serializing_if = "Option::is_none")]
    jobs_of: Option<String>,
}

impl KeyReport {
    pub(crate) fn list(records: &[proto::KeyRecord]) -> Vec<Self> {
        records
            .iter()
            .map(|record| Self::new(record.clone(), records))
            .collect()
    }

    fn new(record: proto::KeyRecord, all: &[proto::KeyRecord]) -> Self {
        let name_of = |hash: String| {
            let found = all.iter().flat_map(|it| &it.key).find(|it| it.hash == hash);
            found.map_or(format!("sha256:{hash}"), |it| it.name.clone())
        };
        let key = record.key.unwrap_or_default();
        Self {
            name: key.name,
            state: if record.expired { "expired" } else { "valid" },
            rate: key.rate,
            parallel: Some(key.parallel).filter(|&limit| limit > 0),
            tokens: key.tokens,
            pipelines: key
                .pipelines
                .map(|scope| scope.split(',').map(Into::into).collect()),
            expires: key.expires_at_unix_ms.map(format_time),
            created: format_time(record.created_at_unix_ms),
            created_by: Some(record.created_by).filter(|name| !name.is_empty()),
            jobs_of: key.jobs_of.map(name_of),
        }
    }
}

/// Formats the keys as a table.
pub(crate) fn render(keys: &[KeyReport]) -> String {
    let mut table = new_table(&[
        "KEY",
        "STATE",
        "RATE",
        "PARALLEL",
        "EXPIRES",
        "CREATED",
        "BY",
        "PIPELINES",
        "JOBS OF",
        "TOKENS",
    ]);
    for key in keys {
        table.add_row([
            sanitize(&key.name),
            key.state.to_owned(),
            key.rate.as_deref().map_or_else(dash, sanitize),
            key.parallel.map_or_else(dash, |limit| limit.to_string()),
            key.expires.clone().unwrap_or_else(dash),
            key.created.clone(),
            key.created_by.as_deref().map_or_else(dash, sanitize),
            key.pipelines
                .as_ref()
                .map_or_else(|| "all".into(), |names| sanitize(&names.join(","))),
            key.jobs_of.as_deref().map_or_else(dash, sanitize),
            key.tokens.as_deref().map_or_else(dash, sanitize),
        ]);
    }
    format!("{}\n", table.trim_fmt())
}
