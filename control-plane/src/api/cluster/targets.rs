//! Lists all processes of the cluster for the HTTP service discovery of Prometheus (ADR 54).
//!
//! The leader knows the addresses of agents and gateways from their reports. Each member remembers its last list,
//! because Prometheus must keep scraping processes that have failed, also while there is no leader.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use mosec_api::{host_of, proto, reachable_address};
use mosec_scheduler::reconcile::LeaderState;
use mosec_scheduler::state::Model;
use serde_json::{Value, json};
use tokio::sync::Mutex;
use tokio::time::timeout;
use tonic::{Request, Status};

use crate::api::Api;
use crate::api::forward::Failure;
use crate::raft::describe::describe_all;

/// Time after an election within which all running agents and gateways have reported to the new leader.
const REPORTS_COMPLETE_AFTER: Duration = Duration::from_secs(6);
/// Time limit for the leader. Prometheus waits only as long as its interval between two requests.
const LEADER_TIMEOUT: Duration = Duration::from_secs(2);
/// Time for which a list is reused, so that requests without a certificate cause few calls to other members.
const REUSE_FOR: Duration = Duration::from_secs(1);
/// Time without a request after which Prometheus has probably got a newer list from another member.
const OUTDATED_AFTER: Duration = Duration::from_secs(5 * 60);

/// Processes of one kind, by name.
type Job = BTreeMap<String, proto::Target>;

/// Returns the agents and gateways that this leader knows.
pub(crate) async fn list(
    api: &Api,
    _: &proto::ListTargetsRequest,
) -> Result<proto::ListTargetsResponse, Failure> {
    let model = api.read().await?;
    let targets = api
        .leadership
        .read(|leader| reported_targets(&model, leader, Instant::now()));
    let problem = "the leader is new, and does not know all processes yet";
    Ok(targets.flatten().ok_or_else(|| Status::unavailable(problem))?)
}

fn reported_targets(model: &Model, leader: &LeaderState, now: Instant) -> Option<proto::ListTargetsResponse> {
    let agents = model.nodes.values().map(|node| proto::Target {
        name: node.id.to_string(),
        address: leader
            .leases
            .get(node)
            .and_then(|lease| lease.settings.metrics_address.clone()),
        uses_tls: false,
    });
    let gateways = leader.gateways.list(now).map(|gateway| proto::Target {
        name: gateway.name.to_owned(),
        address: gateway.metrics.map(|metrics| metrics.address.clone()),
        uses_tls: gateway.metrics.is_some_and(|metrics| metrics.uses_tls),
    });
    (now >= leader.since() + REPORTS_COMPLETE_AFTER).then(|| proto::ListTargetsResponse {
        agents: agents.collect(),
        gateways: gateways.collect(),
    })
}

/// The list of one member.
pub(crate) struct Discovery {
    api: Api,
    known: Mutex<Known>,
}

#[derive(Default)]
struct Known {
    members: Job,
    agents: Job,
    gateways: Job,
    updated: Option<Instant>,
    /// Whether a leader has listed the agents and gateways since the list was last outdated.
    is_complete: bool,
}

impl Known {
    /// Notes a request for the list, and returns whether it needs an update.
    fn handle_request(&mut self, now: Instant) -> bool {
        let age = self.updated.map_or(Duration::MAX, |updated| now - updated);
        self.is_complete &= age < OUTDATED_AFTER;
        age >= REUSE_FOR
    }
}

impl Discovery {
    pub(crate) fn new(api: Api) -> Self {
        let known = Mutex::default();
        Self { api, known }
    }

    /// Returns the list as JSON.
    ///
    /// # Errors
    /// Returns an error if the list is incomplete or outdated. Prometheus then keeps its own.
    pub(crate) async fn render(&self) -> Result<String, String> {
        let mut known = self.known.lock().await;
        if known.handle_request(Instant::now()) {
            self.update(&mut known).await;
        }
        if !known.is_complete {
            return Err(
                "no leader has listed the agents and gateways yet: see `mosectl cluster status`".into(),
            );
        }
        let jobs = [
            ("mosec-control-plane", &known.members),
            ("mosec-gateway", &known.gateways),
            ("mosec-agent", &known.agents),
        ];
        let groups = jobs.into_iter().flat_map(|(name, job)| target_groups(name, job));
        Ok(Value::from_iter(groups).to_string())
    }

    async fn update(&self, known: &mut Known) {
        let api = &self.api;
        let members = api.handle.peers.all();
        let (descriptions, others) = tokio::join!(
            describe_all(&api.members.describer, &api.cluster_id, members.clone()),
            timeout(
                LEADER_TIMEOUT,
                api.list_targets(Request::new(proto::ListTargetsRequest {}))
            ),
        );
        known.updated = Some(Instant::now());
        // A removed member runs for a few more seconds. The others refuse its calls, which does not mean that they are down.
        if !api.handle.peers.is_in_cluster(api.handle.member) {
            return;
        }
        let members = members.into_iter().filter_map(|(id, address)| {
            let name = format!("control-{id}");
            let address = match descriptions.get(&id) {
                Some(Ok(member)) => Some(reachable_address(member.admin?, host_of(&address))),
                _ if known.members.contains_key(&name) => None,
                // A scrape of this address fails, so that the member counts as down.
                _ => Some(address),
            };
            Some(proto::Target {
                name,
                address,
                uses_tls: false,
            })
        });
        known.members = merge(&known.members, members.collect());
        if let Ok(Ok(others)) = others {
            let others = others.into_inner();
            known.agents = merge(&known.agents, others.agents);
            known.gateways = merge(&known.gateways, others.gateways);
            known.is_complete = true;
        }
    }
}

/// Returns the `current` processes. Those without an address keep the `known` one, or are left out.
fn merge(known: &Job, current: Vec<proto::Target>) -> Job {
    let with_address = |target: proto::Target| match target.address {
        Some(_) => Some(target),
        None => known.get(&target.name).cloned(),
    };
    let targets = current.into_iter().filter_map(with_address);
    targets.map(|target| (target.name.clone(), target)).collect()
}

fn target_groups(name: &str, job: &Job) -> impl Iterator<Item = Value> {
    job.values().map(move |target| {
        let scheme = if target.uses_tls { "https" } else { "http" };
        json!({
            "targets": [target.address],
            "labels": {"job": name, "instance": target.name, "__scheme__": scheme},
        })
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn target(name: &str, address: Option<&str>) -> proto::Target {
        proto::Target {
            name: name.into(),
            address: address.map(Into::into),
            uses_tls: false,
        }
    }

    #[test]
    fn a_list_that_was_not_requested_for_long_needs_a_leader() {
        let now = Instant::now();
        for (age, expected) in [
            (Duration::ZERO, (false, true)),
            (REUSE_FOR, (true, true)),
            (OUTDATED_AFTER, (true, false)),
        ] {
            let mut known = Known {
                updated: Some(now),
                is_complete: true,
                ..Known::default()
            };
            assert_eq!((known.handle_request(now + age), known.is_complete), expected);
        }
    }

    #[test]
    fn a_process_keeps_its_address_until_it_moves_or_is_removed() {
        let first = ["failed", "moved", "removed"].map(|name| target(name, Some("old:1")));
        let known = merge(&Job::new(), first.into());
        let current = vec![
            target("failed", None),
            target("moved", Some("new:1")),
            target("unknown", None),
        ];
        let merged: Vec<_> = merge(&known, current).into_values().collect();
        assert_eq!(
            merged,
            [target("failed", Some("old:1")), target("moved", Some("new:1"))]
        );
    }
}
