//! Formats join tokens for `mosectl token list`.

use mosec_api::{NEVER_MS, proto};
use mosec_cli::format::{dash, format_time, new_table};
use mosec_cli::terminal::sanitize;
use mosec_tls::UNLIMITED_USES;
use serde::Serialize;

/// Join token. Scripts parse this as JSON, so do not remove or rename fields.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub(crate) struct TokenReport {
    pub(crate) id: String,
    /// `open`, `used up`, `expired` or `revoked`.
    pub(crate) state: String,
    pub(crate) role: String,
    /// Name for which the token is valid; null for any name.
    pub(crate) name: Option<String>,
    /// Names for which the token is valid, such as `spot-*`; null if it has no such pattern.
    pub(crate) names: Option<String>,
    /// Allowed number of uses; null if unlimited.
    pub(crate) uses: Option<u32>,
    /// Number of uses so far.
    pub(crate) used: u64,
    /// Pipelines to which its deployers are limited; null for all.
    pub(crate) pipelines: Option<String>,
    /// Names that have joined with the token. With unlimited uses, only the registered nodes and the last 256 others.
    pub(crate) used_by: Vec<String>,
    /// Time in UTC, in RFC 3339 format; null if the token does not expire.
    pub(crate) expires: Option<String>,
    pub(crate) created: String,
    pub(crate) created_by: Option<String>,
}

impl From<proto::TokenRecord> for TokenReport {
    fn from(record: proto::TokenRecord) -> Self {
        let non_empty = |text: String| (!text.is_empty()).then_some(text);
        Self {
            id: record.id,
            state: record.state,
            role: record.role,
            name: non_empty(record.name),
            names: non_empty(record.names),
            uses: (record.uses != UNLIMITED_USES).then_some(record.uses),
            used: record.earlier_uses + record.used_by.len() as u64,
            pipelines: non_empty(record.pipelines),
            used_by: record.used_by,
            expires: expiry(record.expires_at_unix_ms),
            created: format_time(record.created_at_unix_ms),
            created_by: non_empty(record.created_by),
        }
    }
}

/// Formats the time at which a token expires. Returns `None` if it does not.
pub(crate) fn expiry(unix_ms: u64) -> Option<String> {
    (unix_ms != NEVER_MS).then(|| format_time(unix_ms))
}

/// Formats the tokens as a table.
pub(crate) fn render(tokens: &[TokenReport]) -> String {
    let mut table = new_table(&[
        "TOKEN", "STATE", "ROLE", "NAME", "USED", "EXPIRES", "BY", "USED BY",
    ]);
    for token in tokens {
        let used_by = match &token.used_by[..] {
            [] => dash(),
            [first] => sanitize(first),
            [first, others @ ..] => format!("{} and {} more", sanitize(first), others.len()),
        };
        table.add_row([
            sanitize(&token.id),
            sanitize(&token.state),
            sanitize(&match &token.pipelines {
                Some(pipelines) => format!("{} of {pipelines}", token.role),
                None => token.role.clone(),
            }),
            token
                .name
                .as_deref()
                .or(token.names.as_deref())
                .map_or_else(dash, sanitize),
            match token.uses {
                Some(uses) => format!("{}/{uses}", token.used),
                None => format!("{}/unlimited", token.used),
            },
            token.expires.clone().unwrap_or_else(|| "never".into()),
            token.created_by.as_deref().map_or_else(dash, sanitize),
            used_by,
        ]);
    }
    format!("{}\n", table.trim_fmt())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_token_is_a_table_row() {
        let token = TokenReport::from(proto::TokenRecord {
            id: "a1".into(),
            role: "agent".into(),
            uses: 3,
            used_by: vec!["gpu-1".into(), "gpu-2".into()],
            state: "open".into(),
            ..Default::default()
        });
        let text = render(&[token]);
        assert!(
            text.contains("2/3") && text.contains("gpu-1 and 1 more"),
            "{text}"
        );
    }
}
