//! Rejects pipelines and API keys with settings that a process of the cluster would ignore.

use std::time::{Duration, Instant};

use mosec_api::has_lost_args;
use mosec_scheduler::reconcile::LeaderState;
use mosec_scheduler::state::format::feature_format;
use mosec_scheduler::state::{Format, Model};
use mosec_types::PipelineSpec;
use mosec_types::feature::{Feature, Features, Unsupported};
use mosec_types::topology::{Node, NodeHealth};
use tonic::Status;

use crate::api::Api;
use crate::api::forward::Failure;
use crate::raft::describe::describe_all;

/// Time after which a new leader knows the running gateways and agents. They report every second.
pub(crate) const REPORT_TIME: Duration = Duration::from_secs(2);

/// Returns an error with the names of the processes that lack a feature of `spec`.
///
/// Accepts everything if this member is not the leader, because the caller then forwards the request.
pub(crate) async fn check(api: &Api, spec: &PipelineSpec) -> Result<(), Status> {
    let is_incomplete = spec.stages.iter().any(has_lost_args);
    let mut needed = Feature::needed_by(spec);
    needed.extend(is_incomplete.then_some(Feature::Args));
    if needed.is_empty() {
        return Ok(());
    }
    match require(api, needed).await {
        Ok(()) if is_incomplete => Err(Status::failed_precondition(
            "a process of an earlier release has removed `args` from the pipeline: deploy it again with this release",
        )),
        Ok(()) | Err(Failure::NotLeader(_)) => Ok(()),
        Err(Failure::Status(status)) => Err(status),
    }
}

/// Returns an error with the names of the processes that lack one of the `needed` features.
pub(crate) async fn require(api: &Api, needed: Features) -> Result<(), Failure> {
    api.handle.read_barrier().await?;
    let since = api.leadership.read(LeaderState::since);
    let no_leader = || Status::unavailable("the leader is changing: try again");
    tokio::time::sleep_until((since.ok_or_else(no_leader)? + REPORT_TIME).into()).await;
    for feature in needed {
        let mut processes = old_members(api, feature_format(feature)).await;
        let model = api.model.borrow().clone();
        let list = |state: &LeaderState| old_clients(state, &model, feature, Instant::now());
        processes.extend(api.leadership.read(list).ok_or_else(no_leader)?);
        if !processes.is_empty() {
            let error = Unsupported { feature, processes };
            return Err(Status::failed_precondition(error.to_string()).into());
        }
    }
    Ok(())
}

/// Returns an error with the names of the members that lack a feature.
pub(crate) async fn require_of_members(api: &Api, feature: Feature) -> Result<(), Status> {
    match old_members(api, feature_format(feature)).await {
        processes if processes.is_empty() => Ok(()),
        processes => Err(Status::failed_precondition(
            Unsupported { feature, processes }.to_string(),
        )),
    }
}

/// Returns the members that cannot read the format `needed`.
async fn old_members(api: &Api, needed: Format) -> Vec<String> {
    if api.model.borrow().format >= needed {
        return Vec::new();
    }
    let others = api.handle.peers.others(api.handle.member);
    let descriptions = describe_all(&api.members.describer, &api.cluster_id, others).await;
    let old = descriptions
        .into_iter()
        .filter_map(|(member, description)| match description {
            Ok(found) => (found.formats.max < needed).then(|| format!("member {member} ({})", found.build)),
            // The format does not change until the member responds.
            Err(_) => Some(format!("member {member} (unknown, because it does not respond)")),
        });
    old.collect()
}

/// Returns the running agents and gateways without `feature`.
fn old_clients(state: &LeaderState, model: &Model, feature: Feature, now: Instant) -> Vec<String> {
    let lacks = |missing: &Features| missing.contains(&feature);
    let is_old = |node: &&Node| {
        let lease = state.leases.get(node).filter(|_| node.health == NodeHealth::Up);
        lease.is_some_and(|lease| lacks(&lease.settings.missing_features))
    };
    let agents = model.nodes.values().filter(is_old).map(|node| {
        let build = node.build.as_deref().unwrap_or("unknown");
        format!("agent {} ({build})", node.id)
    });
    let gateways = state.gateways.list(now);
    let gateways = gateways.filter(|gateway| !gateway.is_unreachable() && lacks(gateway.missing_features));
    let gateways = gateways.map(|gateway| format!("gateway {} ({})", gateway.name, gateway.build));
    agents.chain(gateways).collect()
}
