//! Formats identities for `mosectl identity list`.

use std::path::Path;

use mosec_api::proto;
use mosec_cli::format::{dash, format_time, new_table};
use mosec_cli::terminal::sanitize;
use mosec_tls::{Identity, to_unix_ms};
use serde::Serialize;

/// A user or process. Scripts parse this as JSON, so do not remove or rename fields.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub(crate) struct IdentityReport {
    /// The name for `mosectl revoke`.
    name: String,
    role: Option<String>,
    /// `valid`, `not valid yet`, `expired`, `revoked`, `copied` or `old CA`.
    state: String,
    /// Time in UTC, in RFC 3339 format.
    expires: Option<String>,
    pipelines: Option<String>,
    invited_by: Option<String>,
}

impl From<proto::IdentityRecord> for IdentityReport {
    fn from(record: proto::IdentityRecord) -> Self {
        let known = |text: String| (!text.is_empty()).then_some(text);
        Self {
            name: record.account,
            role: known(record.role),
            state: record.state,
            expires: record.expires_at_unix_ms.map(format_time),
            pipelines: known(record.pipelines),
            invited_by: known(record.invited_by),
        }
    }
}

/// Formats the identities as a table.
pub(crate) fn render(identities: &[IdentityReport]) -> String {
    let mut table = new_table(&["NAME", "ROLE", "STATE", "EXPIRES", "PIPELINES", "INVITED BY"]);
    let cell = |text: &Option<String>| text.as_deref().map_or_else(dash, sanitize);
    for identity in identities {
        table.add_row([
            sanitize(&identity.name),
            cell(&identity.role),
            sanitize(&identity.state),
            cell(&identity.expires),
            cell(&identity.pipelines),
            cell(&identity.invited_by),
        ]);
    }
    format!("{}\n", table.trim_fmt())
}

/// Returns the JSON of an identity that a command has written to `dir`. The fields are named as in `whoami`.
pub(crate) fn stored(identity: &Identity, dir: &Path) -> impl Serialize {
    serde_json::json!({
        "name": identity.name(),
        "role": identity.role().name(),
        "expires": format_time(to_unix_ms(identity.certificate().validity.not_after)),
        "directory": dir.to_string_lossy(),
    })
}
