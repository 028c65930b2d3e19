//! Removes all that concerns pipelines outside a scope from responses.

use std::collections::BTreeSet;

use mosec_types::Scope;
use mosec_wire::control::proto;
use mosec_wire::control::proto::logs_reply::Part;

pub(crate) fn in_status(scope: &Scope, status: &mut proto::StatusResponse) {
    // The pattern names every field, so that each new one needs a decision.
    let proto::StatusResponse {
        nodes,
        deployments,
        former,
        members: _,
        leader: _,
        term: _,
        version: _,
        cluster_id: _,
        gateways: _,
        history: _,
        features: _,
    } = status;
    let own_revision = |status: &proto::DeploymentStatus| {
        let deployment = status.deployment.as_ref()?;
        contains(scope, &deployment.spec.as_ref()?.name).then_some(deployment.revision)
    };
    deployments.retain(|status| own_revision(status).is_some());
    let revisions: BTreeSet<_> = deployments.iter().filter_map(own_revision).collect();
    for node in nodes {
        node.workers.retain(|worker| revisions.contains(&worker.revision));
    }
    for history in former {
        history.pipelines.retain(|name| contains(scope, name));
    }
}

/// Keeps the newest `limit` records about pipelines in `scope`, or all of them if `limit` is zero.
pub(crate) fn in_audit(scope: &Scope, limit: u32, records: &mut Vec<proto::AuditRecord>) {
    records.retain(|record| audited_pipeline(&record.action).is_some_and(|name| contains(scope, name)));
    if limit > 0 {
        records.drain(..records.len().saturating_sub(limit as usize));
    }
}

/// Keeps the keys that are valid only for pipelines in `scope`.
pub(crate) fn in_keys(scope: &Scope, records: &mut Vec<proto::KeyRecord>) {
    let scope_of = |record: &proto::KeyRecord| record.key.as_ref()?.pipelines.as_ref()?.parse::<Scope>().ok();
    records.retain(|record| scope_of(record).is_some_and(|of_key| scope.covers(&of_key)));
}

/// Returns `None` if nothing remains of the reply.
pub(crate) fn in_logs(scope: &Scope, mut reply: proto::LogsReply) -> Option<proto::LogsReply> {
    match reply.part.as_mut()? {
        Part::Output(output) => {
            output.workers.retain(|worker| contains(scope, &worker.pipeline));
            (!output.workers.is_empty()).then_some(reply)
        }
        Part::Problem(_) | Part::CaughtUp(_) => Some(reply),
    }
}

fn contains(scope: &Scope, name: &str) -> bool {
    name.parse().is_ok_and(|name| scope.contains(&name))
}

/// Returns the pipeline in a text of `Command::audit_action`. The trail stores only this text. Records with other
/// texts stay hidden.
fn audited_pipeline(action: &str) -> Option<&str> {
    match Vec::from_iter(action.split(' '))[..] {
        ["deploy" | "scale", name, ..]
        | ["delete" | "restart", name]
        | ["roll", name, "back", ..]
        | ["promote", "the", "canary", "of", name]
        | ["abort", "the", "rollout", "of", name]
        | ["send", _, "%", "of", "the", "requests", "of", name, ..] => Some(name),
        _ => None,
    }
}
