//! Runs the files in `scenarios/`. After each command, the node shares its free places, and the output shows its reports.
//! An upstream subtracts its own batches from the last report, so it gets another only if that result is wrong.
//!
//! - `node replicas=N [batch-size=N]` creates a node whose replicas are all busy.
//! - `demand from=NAME requests=N [waited=TIME] [lanes=N] [caller=N] [group=N] [flood] [jobs]` says that an upstream waits.
//! - `batch from=NAME [requests=N]` sends requests.
//! - `finish [batches=N] [turn-of-jobs]` frees places.
//! - `wait time=TIME` lets time pass.

use super::*;
use crate::scenario::{self, Arguments, Scenario};

struct NodeScenario {
    node: Node,
    /// The requests that would start at once.
    free: usize,
    /// The most that `free` can be.
    capacity: usize,
    /// The position of a name is the ID of its upstream.
    names: Vec<String>,
}

impl Default for NodeScenario {
    fn default() -> Self {
        Self {
            node: Node::new(1),
            free: 0,
            capacity: 0,
            names: Vec::new(),
        }
    }
}

impl Scenario for NodeScenario {
    fn run(&mut self, name: &str, arguments: &mut Arguments) -> Vec<String> {
        let mut output = Vec::new();
        let is_turn_of_jobs = arguments.flag("turn-of-jobs");
        match name {
            "node" => {
                let batch_size = arguments.optional("batch-size").unwrap_or(1);
                *self = Self::default();
                self.node = Node::new(batch_size);
                self.capacity = batch_size * arguments.required::<usize>("replicas");
            }
            "demand" => self.demand(arguments),
            "batch" => output.extend(self.batch(arguments)),
            "finish" => {
                self.free += self.node.places.batch_size * arguments.optional("batches").unwrap_or(1);
                assert!(self.free <= self.capacity, "so many batches do not run");
            }
            "wait" => {
                self.node.now += arguments.duration("time").expect("`wait` needs `time=`");
                self.node.places.expire(self.node.now);
            }
            _ => panic!("unknown command `{name}`"),
        }
        for (upstream, room) in self.node.share(self.free, is_turn_of_jobs) {
            output.push(self.describe(upstream, room));
        }
        output
    }
}

impl NodeScenario {
    fn upstream(&mut self, arguments: &mut Arguments) -> usize {
        let name: String = arguments.required("from");
        if let Some(index) = self.names.iter().position(|it| *it == name) {
            return index;
        }
        self.names.push(name);
        self.names.len() - 1
    }

    fn demand(&mut self, arguments: &mut Arguments) {
        let upstream = self.upstream(arguments);
        let demand = Demand {
            waited: arguments.duration("waited").unwrap_or_default(),
            lanes: arguments.optional("lanes").unwrap_or(1),
            caller: arguments.optional("caller").map(mosec_types::StageIndex),
            group: arguments.optional("group"),
            needs_turns: arguments.flag("flood"),
            has_only_jobs: arguments.flag("jobs"),
            ..self.node.demand(arguments.required("requests"))
        };
        self.node
            .places
            .record_demand(Some(upstream), demand, self.node.now);
    }

    fn batch(&mut self, arguments: &mut Arguments) -> Option<String> {
        let upstream = self.upstream(arguments);
        let requests = arguments.optional("requests").unwrap_or(1);
        let placed = self.node.send(upstream, requests, self.free);
        self.free -= placed;
        let returned = requests - placed;
        (returned > 0).then(|| format!("{} gets {returned} back", self.names[upstream]))
    }

    fn describe(&self, upstream: usize, room: Room) -> String {
        let name = &self.names[upstream];
        let Some(requests) = room.requests else {
            return format!("{name} gets no further reports");
        };
        let mut states = self.node.places.upstreams.iter();
        let state = states.find(|it| it.id == Some(upstream));
        match state.map_or(0, |it| it.reserved) {
            0 => format!("{name} may send {requests}"),
            reserved => format!("{name} may send {requests}, with {reserved} reserved"),
        }
    }
}

#[test]
fn scenarios_have_their_expected_output() {
    scenario::run_files::<NodeScenario>("src/policy/places/scenarios");
}
