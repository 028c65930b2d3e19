//! API call that returns the audit trail.

use mosec_api::proto;
use mosec_scheduler::state::AuditEntry;

use crate::api::Api;
use crate::api::forward::Failure;

pub(crate) async fn list(api: &Api, request: &proto::AuditRequest) -> Result<proto::AuditResponse, Failure> {
    let model = api.read().await?;
    let entries = model.audit.entries();
    let skipped = match request.limit as usize {
        0 => 0,
        limit => entries.len().saturating_sub(limit),
    };
    let records = entries.skip(skipped).map(to_message).collect();
    Ok(proto::AuditResponse { records })
}

fn to_message(entry: &AuditEntry) -> proto::AuditRecord {
    proto::AuditRecord {
        index: entry.index,
        at_unix_ms: entry.origin.at_unix_ms,
        by: entry.origin.by.clone(),
        action: entry.action.clone(),
        refusal: entry.refusal.clone().unwrap_or_default(),
    }
}
