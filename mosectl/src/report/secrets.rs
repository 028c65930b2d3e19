//! Formats secrets for `mosectl secret list`.

use mosec_api::proto;
use mosec_cli::format::{dash, format_time, new_table};
use mosec_cli::terminal::sanitize;
use serde::Serialize;

/// Secret without its value. Scripts parse this as JSON, so do not remove or rename fields.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub(crate) struct SecretReport {
    name: String,
    /// Pipelines that may use the secret, or `None` if it has no limit.
    pipelines: Option<Vec<String>>,
    used_by: Vec<String>,
    /// Pipelines that run an older value.
    outdated: Vec<String>,
    version: u64,
    /// Time in UTC, in RFC 3339 format.
    set_at: String,
    set_by: Option<String>,
    /// ID of the key that has encrypted the value.
    key: String,
    /// Whether the leader can decrypt the value.
    readable: bool,
}

impl From<proto::SecretRecord> for SecretReport {
    fn from(record: proto::SecretRecord) -> Self {
        let scope = Some(record.pipelines).filter(|scope| !scope.is_empty());
        Self {
            name: record.name,
            pipelines: scope.map(|scope| scope.split(',').map(str::to_owned).collect()),
            used_by: record.used_by,
            outdated: record.outdated,
            version: record.version,
            set_at: format_time(record.set_at_unix_ms),
            set_by: Some(record.set_by).filter(|name| !name.is_empty()),
            key: record.key,
            readable: record.is_readable,
        }
    }
}

/// Formats the secrets as a table, followed by a line for each one that cannot be decrypted.
pub(crate) fn render(secrets: &[SecretReport]) -> String {
    let list = |names: &[String]| match names {
        [] => dash(),
        names => sanitize(&names.join(",")),
    };
    let mut table = new_table(&["SECRET", "PIPELINES", "USED BY", "OUTDATED", "SET", "BY"]);
    for secret in secrets {
        table.add_row([
            sanitize(&secret.name),
            secret.pipelines.as_deref().map_or_else(|| "all".into(), list),
            list(&secret.used_by),
            list(&secret.outdated),
            secret.set_at.clone(),
            secret.set_by.as_deref().map_or_else(dash, sanitize),
        ]);
    }
    let mut text = format!("{}\n", table.trim_fmt());
    for secret in secrets.iter().filter(|secret| !secret.readable) {
        let (name, key) = (sanitize(&secret.name), sanitize(&secret.key));
        text += &format!(
            "secret {name} cannot be decrypted: give all members key {key}, or set the secret again\n"
        );
    }
    text
}
