//! API call that returns the audit trail.

use mosec_wire::control::proto;
use tonic::{Request, Response, Status};

use crate::api::{Api, forward};
use crate::state::AuditEntry;

pub(crate) async fn audit(
    api: &Api,
    request: Request<proto::AuditRequest>,
) -> Result<Response<proto::AuditResponse>, Status> {
    let send = |mut client: forward::Client, request| async move { client.audit(request).await };
    let respond = |request: &proto::AuditRequest| {
        let model = api.model.borrow().clone();
        let entries = model.audit.entries();
        let skipped = match request.limit as usize {
            0 => 0,
            limit => entries.len().saturating_sub(limit),
        };
        let records = entries.skip(skipped).map(to_message).collect();
        Ok(proto::AuditResponse { records })
    };
    api.read_on_leader(request, send, respond).await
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
