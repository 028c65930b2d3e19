//! The cluster status, as seen by the leader.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Instant;

use mosec_api::proto;
use mosec_scheduler::expiry::Expiry;
use mosec_scheduler::reconcile::health::Outage;
use mosec_scheduler::reconcile::placement::{is_placed, plan_rollout};
use mosec_scheduler::reconcile::{LeaderState, WaitReason};
use mosec_scheduler::reports::gateways::Gateway;
use mosec_scheduler::reports::hosts::{Host, HostSurvey, difference};
use mosec_scheduler::reports::reach::UnreachableReport;
use mosec_scheduler::state::{Model, Rollout};
use mosec_types::NodeId;
use mosec_types::feature::{Feature, Features};
use mosec_types::reach::Transport;
use mosec_types::topology::{Node, Phase, Placement};
use mosec_types::units::to_millis;

use super::history;
use super::load::Sums;
use crate::api::Api;
use crate::api::reports::hosts;

/// Maximum number of processes listed per unreachable node. A few are enough to see whether they report the
/// same cause.
const MAX_REPORTERS: usize = 8;

/// Builds the response from the state, the leases and Raft's metrics. The caller ensures that the state is
/// current.
pub(crate) fn build(api: &Api) -> proto::StatusResponse {
    let model = api.model.borrow().clone();
    let nodes = |leader_state: Option<&LeaderState>| {
        let unreachable =
            leader_state.map(|leader_state| leader_state.unreachable.reports_by_node(Instant::now()));
        let unreachable = unreachable.unwrap_or_default();
        let links = leader_state
            .map(|it| it.leases.links.counts())
            .unwrap_or_default();
        let status = |node: &Node| {
            let found = unreachable.get(&node.id).map(Vec::as_slice);
            node_status(node, leader_state, found.unwrap_or_default(), &links)
        };
        model.nodes.values().map(status).collect()
    };
    let outages = api
        .leadership
        .read(|leader_state| leader_state.outages(&model, Instant::now()))
        .unwrap_or_default();
    let sums = api
        .leadership
        .read(|it| Sums::collect(&model, it, Instant::now()));
    let mut loads = sums
        .flatten()
        .map(|sums| sums.into_loads(&model))
        .unwrap_or_default();
    let host_health = hosts::survey(api).map(host_health).unwrap_or_default();
    let metrics = api.handle.raft.metrics();
    let metrics = metrics.borrow();
    let matched = |id: &u64| metrics.replication.as_ref()?.get(id)?.map(|log_id| log_id.index);
    let member = |(id, node): (&u64, &openraft::BasicNode)| {
        // Only the leader contacts the other members. If this member is not the leader, its contacts are
        // outdated.
        let is_current = metrics.current_leader == Some(metrics.id) && *id != metrics.id;
        let contact = is_current.then(|| api.handle.peers.contact(*id));
        let last_response = contact.and_then(|contact| contact.last_response);
        proto::MemberStatus {
            id: *id,
            address: api.handle.peers.address(*id, &node.addr).to_owned(),
            matched: matched(id),
            last_contact_ms: last_response.map(elapsed_ms),
            is_unreachable: contact.is_some_and(|contact| contact.is_unreachable),
        }
    };
    proto::StatusResponse {
        nodes: api
            .leadership
            .read(|leader_state| nodes(Some(leader_state)))
            .unwrap_or_else(|| nodes(None)),
        deployments: model
            .rollouts
            .values()
            .map(|rollout| {
                let outage = outages.get(&rollout.deployment.revision);
                let status = api
                    .leadership
                    .read(|leader_state| deployment_status(&model, rollout, outage, Some(leader_state)))
                    .unwrap_or_else(|| deployment_status(&model, rollout, outage, None));
                let load = loads.remove(&rollout.deployment.revision);
                proto::DeploymentStatus { load, ..status }
            })
            .collect(),
        members: metrics.membership_config.nodes().map(member).collect(),
        leader: metrics.current_leader.unwrap_or_default(),
        term: metrics.current_term,
        version: model.version,
        cluster_id: api.cluster_id.clone(),
        history: model.history.as_ref().map_or(0, |history| history.id.get()),
        former: history::former_history_messages(api),
        features: Feature::names_of_build(),
        lists_all_gateways: api
            .leadership
            .read(|leader_state| leader_state.lists_all_gateways(Instant::now()))
            .or(Some(false)),
        gateways: api
            .leadership
            .read(|leader_state| {
                leader_state
                    .gateways
                    .list(Instant::now())
                    .map(|gateway| gateway_status(gateway, leader_state))
                    .collect()
            })
            .unwrap_or_default(),
        ..host_health
    }
}

/// Returns the fields of the response that describe hosts and expiries.
fn host_health((survey, expiries): (HostSurvey, Vec<Expiry>)) -> proto::StatusResponse {
    let host = |host: Host| proto::HostStatus {
        role: host.role.name().to_owned(),
        clock_offset_ms: host.clock_offset_ms,
        has_wrong_clock: host.has_wrong_clock(),
        disks: host.disks.iter().map(Into::into).collect(),
        name: host.name,
        has_early_certificate: host.has_early_certificate,
        copy_hosts: host.copy_hosts,
    };
    let now = survey.clock_unix_ms;
    let expiry = |expiry: Expiry| proto::Expiry {
        is_from_the_future: expiry.is_from_the_future(now),
        role: expiry.role.to_owned(),
        name: expiry.name,
        left_ms: difference(expiry.at_unix_ms, now),
    };
    let due = expiries.into_iter().filter(|it| it.needs_attention(now));
    proto::StatusResponse {
        hosts: survey.hosts.into_iter().map(host).collect(),
        expiries: due.map(expiry).collect(),
        clock_unix_ms: Some(now),
        ..Default::default()
    }
}

fn elapsed_ms(since: Instant) -> u64 {
    to_millis(Instant::now().saturating_duration_since(since))
}

fn gateway_status(gateway: Gateway<'_>, leader_state: &LeaderState) -> proto::GatewayStatus {
    proto::GatewayStatus {
        name: gateway.name.to_owned(),
        build: gateway.build.to_owned(),
        last_contact_ms: to_millis(gateway.last_report_age),
        is_unreachable: gateway.is_unreachable(),
        missing_features: names(gateway.missing_features),
        topology_version: leader_state.loads.topology_version(gateway.run),
    }
}

fn names(features: &Features) -> Vec<String> {
    features.iter().map(|feature| feature.name().to_owned()).collect()
}

fn node_status(
    node: &Node,
    leader_state: Option<&LeaderState>,
    unreachable: &[UnreachableReport<'_>],
    links: &BTreeMap<(&NodeId, Transport), u32>,
) -> proto::NodeStatus {
    let lease = leader_state.and_then(|it| it.leases.get(node));
    let recent = leader_state.and_then(|it| it.loads.recent_of_node(&node.id, Instant::now()));
    let last_heartbeat = lease.and_then(|lease| lease.last_heartbeat);
    let current_reports = || unreachable.iter().filter(|found| found.is_about(node));
    let to_message = |found: &UnreachableReport<'_>| proto::UnreachableFrom {
        from: found.reporter.to_owned(),
        address: found.address.to_owned(),
        cause: found.cause.to_owned(),
    };
    proto::NodeStatus {
        unreachable: current_reports().take(MAX_REPORTERS).map(to_message).collect(),
        unreachable_from: current_reports().count().try_into().unwrap_or(u32::MAX),
        quic_links: links.get(&(&node.id, Transport::Quic)).copied().unwrap_or(0),
        tcp_links: links.get(&(&node.id, Transport::Tcp)).copied().unwrap_or(0),
        node: Some(node.into()),
        gpu_use: recent.iter().flat_map(|it| &it.gpus).map(Into::into).collect(),
        missing_features: lease
            .map(|lease| names(&lease.settings.missing_features))
            .unwrap_or_default(),
        last_contact_ms: last_heartbeat.map(elapsed_ms),
        templates: lease
            .map(|lease| lease.settings.templates.iter().map(Into::into).collect())
            .unwrap_or_default(),
        workers: lease
            .map(|lease| lease.workers.iter().map(Into::into).collect())
            .unwrap_or_default(),
    }
}

fn is_promoted_automatically(rollout: &Rollout) -> bool {
    let canary = rollout.deployment.spec.rollout.canary.as_ref();
    canary.is_some_and(|canary| canary.auto_promote)
}

fn deployment_status(
    model: &Model,
    rollout: &Rollout,
    outage: Option<&Outage>,
    leader_state: Option<&LeaderState>,
) -> proto::DeploymentStatus {
    let revision = rollout.deployment.revision;
    let traffic = leader_state
        .map(|leader_state| leader_state.traffic.counts(revision))
        .unwrap_or_default();
    let to_message = |counts| proto::RevisionTraffic::from((revision, counts));
    let wait_reason =
        leader_state.and_then(|leader_state| leader_state.wait_reason(model, rollout, Instant::now()));
    let deployment = &rollout.deployment;
    let must_move =
        |placement: &Placement| model.nodes.get(&placement.node).is_some_and(|node| node.draining);
    let is_settled = is_placed(deployment) && !deployment.placements.iter().any(must_move);
    let unplaced = if !deployment.phase.needs_replicas() || is_settled {
        Vec::new()
    } else {
        let obstacles = leader_state.map(|leader_state| leader_state.leases.obstacles());
        let plan = plan_rollout(model, &obstacles.unwrap_or_default(), rollout, &BTreeSet::new());
        plan.unplaced.iter().map(ToString::to_string).collect()
    };
    let scaler = leader_state.map(|leader_state| &leader_state.scaler);
    let with_jobs = leader_state.filter(|_| deployment.phase.needs_replicas() && deployment.spec.has_jobs());
    let serving = model
        .serving(&deployment.spec.name)
        .filter(|_| deployment.phase != Phase::Serving);
    let backlogs = with_jobs
        .filter(|_| deployment.phase.accepts_requests())
        .map(|it| {
            let mut all = it
                .loads
                .job_stores(|_| true, Instant::now())
                .backlogs(&deployment.spec);
            // A new revision shows only the jobs that the serving one does not.
            if let Some(serving) = serving {
                let spec = &serving.deployment.spec;
                all.retain(|it| {
                    it.queued + it.running > 0 && !spec.job_routes().any(|route| it.is_for(route))
                });
            }
            all
        });
    let mut message = proto::Deployment::from(deployment);
    proto::DeploymentStatus {
        // No process runs what the status contains, so clients of all releases get the whole specification.
        deployment: Some(proto::Deployment {
            spec: message.guarded_spec.take().or(message.spec.take()),
            ..message
        }),
        unplaced,
        goal: rollout.minimum(),
        load: None,
        backlogs: backlogs.iter().flatten().map(Into::into).collect(),
        job_problem: with_jobs
            .and_then(|it| it.job_problem(Instant::now()))
            .map(|it| it.to_string()),
        outage: outage.map(|it| it.reason.clone()),
        activity_reason: scaler.and_then(|scaler| scaler.explain_activity(model, rollout, Instant::now())),
        size_reasons: scaler
            .map(|scaler| scaler.explain_sizes(rollout))
            .unwrap_or_default(),
        traffic: Some(to_message(traffic)),
        traffic_in_rollout: leader_state
            .and_then(|it| it.traffic.counts_in_rollout(revision))
            .map(to_message),
        waits_for_promotion: rollout.deployment.phase == Phase::Canary
            && !rollout.promoted
            && !is_promoted_automatically(rollout),
        waits_for_requests: matches!(wait_reason, Some(WaitReason::Requests { .. })),
        waits_for_gpus: matches!(wait_reason, Some(WaitReason::Gpus | WaitReason::Room(_))),
        waits_for: wait_reason
            .map(|wait_reason| wait_reason.to_string())
            .unwrap_or_default(),
    }
}
