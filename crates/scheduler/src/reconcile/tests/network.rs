//! The simulated links of gateways and agents. All processes still reach the leader.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use mosec_types::reach::Transport;
use mosec_types::topology::{Deployment, NodeHealth};
use mosec_types::{NodeId, Unreachable};

use crate::reports::links::Upstream;
use crate::state::Model;

/// The gateway of the clients.
pub(super) const GATEWAY: &str = "gateway";
/// A second gateway, which exists while a rule names it.
pub(super) const FAR_GATEWAY: &str = "far";
pub(super) const ANY: &str = "*";

const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
const MAX_PAUSE: Duration = Duration::from_secs(15);

#[derive(Default)]
pub(super) struct Network {
    /// The first process of each pair cannot connect to the second. The other direction works.
    pub(super) blocked: Vec<(&'static str, &'static str)>,
    /// When each link will be reported as unreachable, unless its node responds.
    links: BTreeMap<(String, NodeId), Instant>,
}

impl Network {
    pub(super) fn passes(&self, from: &str, to: &str) -> bool {
        let applies = |rule: &(&str, &str)| [ANY, from].contains(&rule.0) && [ANY, to].contains(&rule.1);
        from == to || !self.blocked.iter().any(applies)
    }

    pub(super) fn gateways<'a>(&self) -> impl Iterator<Item = &'a str> + use<'a> {
        let has_second = self.blocked.iter().any(|rule| rule.0 == FAR_GATEWAY);
        [GATEWAY].into_iter().chain(has_second.then_some(FAR_GATEWAY))
    }

    /// Updates the links of a process. Returns the nodes that respond, and those that it reports as unreachable.
    pub(super) fn connect(
        &mut self,
        model: &Model,
        from: Upstream<'_>,
        lost: &[NodeId],
        now: Instant,
    ) -> (BTreeMap<NodeId, Transport>, Vec<Unreachable>) {
        let (name, is_gateway) = match from {
            Upstream::Gateway(name) => (name, true),
            Upstream::Agent(node) => (node.as_str(), false),
        };
        let takes_part =
            |it: &&Deployment| is_gateway || it.placements.iter().any(|at| at.node.as_str() == name);
        let deployments = model
            .rollouts
            .values()
            .map(|it| &it.deployment)
            .filter(takes_part);
        let targets = deployments
            .flat_map(|it| &it.placements)
            .filter(|at| (at.stage.0 == 0) == is_gateway);
        let needed = BTreeSet::from_iter(targets.map(|at| &at.node));
        let (mut linked, mut unreachable) = (BTreeMap::new(), Vec::new());
        for node in model.nodes.values().filter(|it| it.id.as_str() != name) {
            let key = (name.to_owned(), node.id.clone());
            let has_failed = self.links.get(&key).is_some_and(|&at| now >= at);
            let keeps_trying = has_failed && node.health == NodeHealth::Up && !node.draining;
            if !needed.contains(&node.id) && !keeps_trying {
                self.links.remove(&key);
            } else if self.passes(name, node.id.as_str()) && !lost.contains(&node.id) {
                self.links.insert(key, now + MAX_PAUSE + CONNECT_TIMEOUT);
                linked.insert(node.id.clone(), Transport::Quic);
            } else if has_failed {
                unreachable.push(Unreachable::new(node.id.clone(), &node.address, "no response"));
            } else {
                self.links.entry(key).or_insert(now + CONNECT_TIMEOUT);
            }
        }
        (linked, unreachable)
    }
}
