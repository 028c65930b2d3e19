//! API call for reports of gateways: request counts of revisions, and unreachable nodes.

use std::collections::BTreeMap;
use std::time::Instant;

use mosec_api::proto;
use mosec_scheduler::reconcile::GatewayReport;
use mosec_scheduler::reports::gateways::MetricsEndpoint;
use mosec_types::feature::Feature;
use mosec_types::key::MAX_KEYS;
use mosec_types::reach::MAX_UNREACHABLE;
use mosec_types::traffic::Counts;
use mosec_types::{Revision, Unreachable};
use tonic::{Request, Response, Status};

use crate::access;
use crate::api::address::valid_address;
use crate::api::forward::sender_host;
use crate::api::{Api, invalid};

/// Maximum length of the ID that identifies one run of a gateway process.
const MAX_RUN_ID_BYTES: usize = 128;
/// Maximum length of a gateway's build version.
const MAX_BUILD_BYTES: usize = 64;
/// Number of characters of the run ID to display if the gateway has no name.
const SHORT_RUN_CHARS: usize = 8;
/// Maximum number of revisions in a report. Gateways never route requests to that many at the same time.
const MAX_REVISIONS: usize = 16 * 1024;

pub(crate) async fn report(
    api: &Api,
    mut request: Request<proto::TrafficReport>,
) -> Result<Response<proto::TrafficAck>, Status> {
    let name = access::requesting_user(&request, &request.get_ref().name);
    request.get_mut().name.clone_from(&name);
    let message = request.get_ref();
    if !(1..=MAX_RUN_ID_BYTES).contains(&message.gateway.len()) {
        let found = message.gateway.len();
        let problem = format!("expected 1 to {MAX_RUN_ID_BYTES} bytes, found {found}");
        return Err(invalid("gateway", problem));
    }
    let build = message.build.as_deref().unwrap_or_default();
    if build.len() > MAX_BUILD_BYTES {
        let problem = format!("expected at most {MAX_BUILD_BYTES} bytes, found {}", build.len());
        return Err(invalid("build", problem));
    }
    let found = message.revisions.len().max(message.clients.len());
    if found > MAX_REVISIONS {
        return Err(invalid(
            "revisions",
            format!("expected at most {MAX_REVISIONS}, found {found}"),
        ));
    }
    // If the connection has no certificate, `name` is empty, and the start of the run ID replaces it.
    let run = message.gateway.get(..SHORT_RUN_CHARS).unwrap_or(&message.gateway);
    let name = Some(name.as_str()).filter(|name| !name.is_empty());
    let report = GatewayReport {
        run: message.gateway.clone(),
        name: name.unwrap_or(run).to_owned(),
        host: sender_host(&request),
        build: message.build.clone(),
        missing_features: Feature::missing_in(&message.features),
        is_shutting_down: message.ends,
        counts: parse_counts(&message.revisions),
        unreachable: parse_unreachable(&message.unreachable),
        linked: message.linked.as_ref().map(Into::into),
        load: message.load.as_ref().map(Into::into),
        metrics: valid_address(message.metrics_address.clone()).map(|address| MetricsEndpoint {
            address,
            uses_tls: message.metrics_use_tls,
        }),
    };
    let leads = api.handle.leading_term().is_some();
    let model = api.model.borrow().clone();
    if leads && api.leadership.record_gateway_report(&model, report) {
        let own = parse_counts(&message.clients);
        let others = api
            .leadership
            .modify(|state| state.clients.exchange(&message.gateway, own, Instant::now()));
        let uses = message.key_uses.as_ref().filter(|_| !message.ends);
        let (uses, gateways) = (uses.map(proto::KeyUses::parse), model.keys.gateways);
        let shares = api.leadership.modify(|state| {
            state
                .keys
                .exchange(&message.gateway, uses, gateways, Instant::now())
        });
        let shares = shares.unwrap_or_default();
        let waiting = message.key_uses.iter().flat_map(|uses| &uses.waiting);
        let waiting = Vec::from_iter(waiting.take(MAX_KEYS).cloned());
        if !waiting.is_empty() && !shares.is_empty() {
            api.waiting_keys.send_replace(waiting);
        }
        return Ok(Response::new(proto::TrafficAck {
            key_shares: shares.into_iter().map(Into::into).collect(),
            unready: unready_stages(api),
            other_clients: others.into_iter().flatten().map(Into::into).collect(),
        }));
    }
    api.forward(api.handle.leader(), request).await
}

/// Returns the stages whose routes are unhealthy.
fn unready_stages(api: &Api) -> Vec<proto::StageRef> {
    let model = api.model.borrow().clone();
    let outages = api
        .leadership
        .read(|leader_state| leader_state.outages(&model, Instant::now()));
    let stages = outages.into_iter().flatten().flat_map(|(revision, outage)| {
        outage.stages.into_iter().map(move |stage| proto::StageRef {
            revision: revision.0,
            stage: stage.0.into(),
        })
    });
    stages.collect()
}

fn parse_counts(revisions: &[proto::RevisionTraffic]) -> BTreeMap<Revision, Counts> {
    revisions.iter().map(proto::RevisionTraffic::parse).collect()
}

/// Returns the unreachable nodes in a gateway's report or an agent's heartbeat. Ignores invalid and surplus
/// entries, because the rest of the report is more important.
pub(crate) fn parse_unreachable(nodes: &[proto::UnreachableNode]) -> Vec<Unreachable> {
    let nodes = nodes.iter().take(MAX_UNREACHABLE).cloned();
    nodes
        .filter_map(|node| Unreachable::try_from(node).ok())
        .collect()
}
