//! Runs random pipelines, clients, operations and failures past the [`Oracle`].
//!
//! `MOSEC_TEST_SEEDS=0..10000` selects other seeds. A single one, such as `7..8`, prints each change.

use std::collections::BTreeMap;
use std::time::Duration;

use mosec_types::PipelineSpec;
use mosec_types::topology::Placement;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use super::network::{ANY, FAR_GATEWAY, GATEWAY};
use super::oracle::{Oracle, Use};
use super::simulation::Simulation;
use crate::fixtures::{deploy, gpu_stage, node_id, node_with_gpus, origin, pipeline, register, with_canary};
use crate::state::{Command, Reply};

const PIPELINES: [&str; 4] = ["p", "q", "r", "s"];
const NODES: [&str; 3] = ["a", "b", "c"];
const OPERATIONS: usize = 16;

#[test]
fn a_pipeline_that_fits_serves_and_its_health_is_true() {
    run_seeds(false);
}

#[test]
fn a_pipeline_that_fits_on_reachable_nodes_serves_and_its_health_is_true() {
    run_seeds(true);
}

#[test]
fn a_replica_that_is_cut_off_does_not_keep_a_gpu_that_another_stage_has_got() {
    let scenario = Scenario {
        has_partitions: true,
        ..Scenario::new(129, false)
    };
    assert_eq!(scenario.run(), Ok(()));
}

fn run_seeds(has_partitions: bool) {
    let seeds = std::env::var("MOSEC_TEST_SEEDS").unwrap_or_else(|_| "0..2".into());
    let (first, end) = seeds.split_once("..").expect("a range of seeds, such as 0..100");
    let seeds = first.parse::<u64>().unwrap()..end.parse().unwrap();
    let is_traced = seeds.end == seeds.start + 1;
    let failure = |seed| {
        let result = std::panic::catch_unwind(|| {
            Scenario {
                has_partitions,
                rebalances: seed % 2 == 1,
                ..Scenario::new(seed, is_traced)
            }
            .run()
        });
        let fault = result.unwrap_or_else(|_| Err("panic".into())).err()?;
        Some(format!("seed {seed}: {fault}"))
    };
    let failures = Vec::from_iter(seeds.filter_map(failure));
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}

mod long {
    use super::*;

    #[test]
    fn rare_situations_leave_no_pipeline_down() {
        for (seed, situation) in [
            (
                939,
                "a download that keeps failing delays the stop of another pipeline",
            ),
            (2278, "a ready revision waits for a canary without a place"),
            (4296, "higher priorities that take turns reserve a free GPU"),
            (6113, "a replica that closes a gap takes a second GPU"),
            (8095, "the only node with the files is always reserved"),
            (
                8417,
                "a start waits for a rollout, beside a node that has recovered",
            ),
            (8449, "a start that keeps failing calls off each stop"),
        ] {
            assert_eq!(Scenario::new(seed, false).run(), Ok(()), "{situation}");
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq)]
enum Client {
    None,
    /// Requests per second.
    Steady(f64),
    /// Gives up after 3 s, and tries again after 8 s.
    Impatient,
    /// Has a stream for as long as the pipeline runs.
    Streaming,
}

struct Scenario {
    sim: Simulation,
    rng: StdRng,
    second: u64,
    has_partitions: bool,
    /// Whether each operation follows the start of moves that spread the replicas.
    rebalances: bool,
    specs: BTreeMap<&'static str, PipelineSpec>,
    clients: BTreeMap<&'static str, Client>,
    last_use: BTreeMap<&'static str, u64>,
    used: Use,
    /// The last state that was printed. `None` if nothing is printed.
    trace: Option<String>,
}

impl Scenario {
    fn new(seed: u64, is_traced: bool) -> Self {
        let mut sim = Simulation::new(0, &[]);
        sim.drain_time = Duration::from_secs(if seed % 4 == 3 { 100 } else { 0 });
        Self {
            sim,
            rng: StdRng::seed_from_u64(seed),
            second: 0,
            has_partitions: false,
            rebalances: false,
            specs: BTreeMap::new(),
            clients: BTreeMap::new(),
            last_use: BTreeMap::new(),
            used: Use::default(),
            trace: is_traced.then(String::new),
        }
    }

    fn run(mut self) -> Result<(), String> {
        for node in NODES {
            let gpus = self.pick(&[0, 1, 1, 2, 2, 3]);
            self.sim.apply(register(node_with_gpus(node, gpus)));
            self.print(&format!("node {node} has {gpus} GPUs"));
        }
        for name in PIPELINES {
            let operation = self.deploy(name, false) + "; " + &self.change_client(name);
            self.follow(&operation)?;
        }
        for _ in 0..OPERATIONS {
            let operation = self.operate();
            self.follow(&operation)?;
        }
        Ok(())
    }

    /// Runs until the next operation. In half of the cases, this waits for the outcome of all faults that begin early.
    fn follow(&mut self, operation: &str) -> Result<(), String> {
        self.print(operation);
        let (mut oracle, mut overtime) = (Oracle::default(), 0);
        let seconds = self.pick(&[1, 6, 14, 50, 50, 50]);
        for _ in 0..seconds {
            self.run_second(&mut oracle)?;
        }
        while seconds == 50 && oracle.oldest_fault() > overtime {
            self.run_second(&mut oracle)?;
            overtime += 1;
        }
        Ok(())
    }

    fn pick<T: Copy>(&mut self, choices: &[T]) -> T {
        choices[self.rng.random_range(0..choices.len())]
    }

    /// Makes a random change, and returns its description.
    fn operate(&mut self) -> String {
        let (name, node, is_on) = (
            self.pick(&PIPELINES),
            self.pick(&NODES),
            self.rng.random_bool(0.5),
        );
        // This takes no random number, so that the recorded seeds keep their operations.
        if self.rebalances {
            let moves = self.sim.rebalance();
            self.print(&format!("moves: {moves}"));
        }
        if self.has_partitions && self.rng.random_bool(0.25) {
            let other = self.pick(&NODES);
            let rule = self.pick(&[
                (ANY, node),
                (ANY, node),
                (GATEWAY, node),
                (other, node),
                (FAR_GATEWAY, ANY),
            ]);
            self.sim.network.blocked = Vec::from_iter(self.rng.random_bool(0.8).then_some(rule));
            return format!("blocked links: {:?}", self.sim.network.blocked);
        }
        let (pipeline, revision, origin) = (name.parse().unwrap(), None, origin());
        match self.rng.random_range(0..16) {
            0..=2 => self.deploy(name, true),
            3 | 4 => {
                self.sim.drain(node, is_on);
                format!("drain {node}: {is_on}")
            }
            5 | 6 => {
                self.sim.lost_nodes = Vec::from_iter(is_on.then(|| node_id(node)));
                format!("lost nodes: {:?}", self.sim.lost_nodes)
            }
            7 => {
                self.sim.broken_node = is_on.then(|| node_id(node));
                format!("broken node: {:?}", self.sim.broken_node)
            }
            8 => {
                self.sim.is_hub_down = is_on;
                format!("hub is down: {is_on}")
            }
            9 if self.sim.model.serving(&pipeline).is_some() => {
                let replicas = self.pick(&[1, 2, 3]);
                self.sim.scale(name, replicas);
                format!("scale {name} to {replicas}")
            }
            10 if is_on => format!(
                "promote {name}: {:?}",
                self.sim.try_apply(Command::Promote {
                    pipeline,
                    revision,
                    origin
                })
            ),
            10 => format!(
                "abort {name}: {:?}",
                self.sim.try_apply(Command::Abort {
                    pipeline,
                    revision,
                    origin
                })
            ),
            11 => {
                self.sim.change_leader();
                "new leader".into()
            }
            _ => self.change_client(name),
        }
    }

    fn change_client(&mut self, name: &'static str) -> String {
        use Client::{Impatient, Steady, Streaming};
        let client = self.pick(&[
            Client::None,
            Client::None,
            Steady(1.0),
            Steady(30.0),
            Impatient,
            Streaming,
        ]);
        self.clients.insert(name, client);
        format!("client of {name}: {client:?}")
    }

    fn deploy(&mut self, name: &'static str, may_be_bad: bool) -> String {
        let first = PipelineSpec {
            idle_timeout: self
                .pick(&[None, Some(20), Some(600), Some(600)])
                .map(Duration::from_secs),
            priority: self.pick(&[0, 0, 0, 0, 1]),
            timeout: Duration::from_secs(self.pick(&[3, 30])),
            ..pipeline(
                name,
                Vec::from_iter(
                    ["s", "t"][..self.pick(&[1, 1, 2])]
                        .iter()
                        .map(|it| gpu_stage(it, 1)),
                ),
            )
        };
        let mut spec = self.specs.entry(name).or_insert(first).clone();
        let mut text = format!(
            "deploy {name}: idle_timeout {:?}, priority {}",
            spec.idle_timeout, spec.priority
        );
        for stage in &mut spec.stages {
            (stage.replicas, stage.max_replicas) = (self.pick(&[1, 1, 2]), self.pick(&[None, Some(3)]));
            stage.needs.gpus = self.pick(&[100, 100, 100, 200]);
            stage.start_timeout = Some(Duration::from_secs(120));
            text += &format!(
                ", {} to {:?} × {}%",
                stage.replicas, stage.max_replicas, stage.needs.gpus
            );
        }
        if self.rng.random_bool(0.5) {
            spec.source.requirements = vec!["torch".into()];
            text += ", with packages";
        }
        let way = self.pick(&["at once", "in steps", "in place", "as a canary", "as a canary"]);
        (spec.rollout.max_parallel, spec.rollout.in_place) = ((way == "in steps").into(), way == "in place");
        let spec = if way == "as a canary" {
            with_canary(spec)
        } else {
            spec
        };
        let Reply::Deployed { revision } = self.sim.try_apply(deploy(&spec, 0)) else {
            panic!("refused: {text}");
        };
        let code = if may_be_bad {
            self.pick(&["good", "good", "good", "broken", "hanging"])
        } else {
            "good"
        };
        self.sim.broken.extend((code == "broken").then_some(revision));
        self.sim.hanging.extend((code == "hanging").then_some(revision));
        format!("{text}, {way}, {code}")
    }

    fn run_second(&mut self, oracle: &mut Oracle) -> Result<(), String> {
        self.second += 1;
        for (&name, &client) in &self.clients {
            if self.sim.model.serving(&name.parse().unwrap()).is_none() {
                continue;
            }
            let (responds, runs) = (self.sim.responds(name), self.sim.activity(name).has_replicas());
            let clients = self.sim.clients(name);
            clients.streams =
                (client == Client::Streaming && (responds || (runs && clients.streams > 0))).into();
            clients.rate = match client {
                Client::Steady(rate) => rate,
                Client::Streaming => 1.0,
                Client::Impatient if self.second % 11 < 3 => 1.0,
                Client::Impatient | Client::None => 0.0,
            };
            if clients.rate > 0.0 {
                self.last_use.insert(name, self.second);
            }
            if clients.is_unserved && client != Client::None {
                self.used.unserved.insert(name);
            } else {
                self.used.unserved.remove(name);
            }
        }
        let recent = self.last_use.iter().filter(|&(_, &at)| self.second < at + 30);
        self.used.busy = recent.map(|(&name, _)| name).collect();
        self.sim.run(1);
        self.print_state();
        oracle.check(&self.sim, &self.used)
    }

    fn print(&self, text: &str) {
        if self.trace.is_some() {
            eprintln!("{:4} {text}", self.second);
        }
    }

    fn print_state(&mut self) {
        let Some(printed) = &self.trace else { return };
        let deployments = self.sim.model.rollouts.values().map(|it| &it.deployment);
        let revisions = deployments.filter(|it| !it.is_finished()).map(|it| {
            let place = |at: &Placement| format!(" {}/{}@{}", at.stage, at.replica, at.node);
            let (name, phase, activity) = (&it.spec.name, it.phase.name(), it.activity.name());
            format!(
                "| {name}{} {phase} {activity} {:?}{} ",
                it.revision,
                it.replicas,
                String::from_iter(it.placements.iter().map(place))
            )
        });
        let state = String::from_iter(revisions);
        if state != *printed {
            self.print(&state);
            self.trace = Some(state);
        }
    }
}
