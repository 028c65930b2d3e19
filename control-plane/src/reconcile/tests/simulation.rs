//! A leader with simulated nodes and a gateway.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use mosec_types::load::{LoadReport, PipelineUse, PoolLoad, QueueLoad};
use mosec_types::topology::{Activity, Deployment};
use mosec_types::{NodeId, PipelineSpec, ReplicaId, StageIndex, StageKey, WorkerState};

use crate::fixtures::{deploy, gpu_stage, model, node_with_gpus, pipeline, worker};
use crate::reconcile::LeaderState;
use crate::state::format::THIRD;
use crate::state::{Command, Model, Reply, Rollout, ScalingDecision, apply};

const TICK: Duration = Duration::from_millis(500);
pub(super) const START_TIME: Duration = Duration::from_secs(10);
/// Seconds of a worker for each request.
const COST: f64 = 0.1;

/// The clients of one pipeline.
#[derive(Default)]
pub(super) struct Clients {
    /// Requests per second.
    pub(super) rate: f64,
    /// Streams that do not end.
    pub(super) streams: u32,
    pub(super) longest_wait: Duration,
    pub(super) served_for: Duration,
    held_since: Option<Instant>,
    last_used: Option<Instant>,
    mean_rate: f64,
    queued: f64,
}

pub(super) struct Simulation {
    pub(super) model: Model,
    pub(super) leader: LeaderState,
    pub(super) now: Instant,
    pub(super) decisions: Vec<ScalingDecision>,
    pub(super) is_gateway_silent: bool,
    pub(super) starts_fail: bool,
    /// Nodes that send no heartbeats.
    pub(super) lost_nodes: Vec<NodeId>,
    clients: BTreeMap<String, Clients>,
    /// The time at which each worker is ready.
    workers: BTreeMap<(StageKey, ReplicaId, NodeId), Instant>,
}

/// Returns a pipeline that stops after a minute, with one GPU for each replica.
pub(super) fn on_demand(name: &str, replicas: u32) -> PipelineSpec {
    PipelineSpec {
        idle_timeout: Some(Duration::from_secs(60)),
        ..pipeline(name, vec![gpu_stage("s", replicas)])
    }
}

impl Simulation {
    /// Deploys all pipelines at the same time, and waits until they are idle.
    pub(super) fn new(gpus: usize, pipelines: &[PipelineSpec]) -> Self {
        let (mut model, now) = (model(1, [node_with_gpus("a", gpus)], Vec::new()), Instant::now());
        model.format = THIRD;
        let mut this = Self {
            leader: LeaderState::begin(1, Default::default(), &model, now),
            model,
            now,
            decisions: Vec::new(),
            is_gateway_silent: false,
            starts_fail: false,
            lost_nodes: Vec::new(),
            clients: BTreeMap::new(),
            workers: BTreeMap::new(),
        };
        for spec in pipelines {
            this.apply(deploy(spec, 0));
        }
        this.run(80 + 20 * pipelines.len() as u64);
        this.decisions.clear();
        this
    }

    pub(super) fn apply(&mut self, command: Command) {
        let index = self.model.version + 1;
        let reply = apply(&mut self.model, index, command.into());
        assert!(!matches!(reply, Reply::Refused(_)), "{reply:?}");
    }

    pub(super) fn change_leader(&mut self) {
        self.leader = LeaderState::begin(2, Default::default(), &self.model, self.now);
    }

    pub(super) fn clients(&mut self, name: &str) -> &mut Clients {
        self.clients.entry(name.into()).or_default()
    }

    pub(super) fn serving(&self, name: &str) -> &Rollout {
        self.model.serving(&name.parse().unwrap()).expect(name)
    }

    pub(super) fn activity(&self, name: &str) -> Activity {
        self.serving(name).deployment.activity
    }

    /// Returns the size after each decision since the last call.
    pub(super) fn take_sizes(&mut self) -> Vec<u32> {
        self.decisions.drain(..).map(|it| it.replicas[0]).collect()
    }

    /// Runs with a new rate of requests for one pipeline.
    pub(super) fn load(&mut self, name: &str, rate: f64, seconds: u64) {
        self.clients(name).rate = rate;
        self.run(seconds);
    }

    pub(super) fn run(&mut self, seconds: u64) {
        let end = self.now + Duration::from_secs(seconds);
        // A command wakes the leader at once. A new leader has no reports yet.
        if self.now > self.leader.since() {
            self.decide();
        }
        while self.now < end {
            self.now += TICK;
            self.report_workers();
            self.report_requests();
            self.decide();
        }
    }

    fn decide(&mut self) {
        for _ in 0..100 {
            let commands = self.leader.decide(&self.model, self.now);
            if commands.is_empty() {
                return;
            }
            for command in commands {
                if let Command::Autoscale { decision, .. } = &command {
                    self.decisions.push(decision.clone());
                }
                self.apply(command);
            }
            let (placements, mut used) = (
                self.model
                    .rollouts
                    .values()
                    .flat_map(|it| &it.deployment.placements),
                BTreeSet::new(),
            );
            assert!(
                placements
                    .flat_map(|at| at.gpus.iter().map(move |gpu| (&at.node, gpu)))
                    .all(|gpu| used.insert(gpu)),
                "a GPU is used twice"
            );
        }
        panic!("the decisions do not end: {:#?}", self.decisions.last());
    }

    fn report_workers(&mut self) {
        let mut known = std::mem::take(&mut self.workers);
        for node in self
            .model
            .nodes
            .values()
            .filter(|it| !self.lost_nodes.contains(&it.id))
        {
            let (mut statuses, mut load) = (Vec::new(), LoadReport::default());
            for Rollout { deployment, .. } in self.model.rollouts.values() {
                let stage = first_stage(deployment);
                for at in deployment.placements.iter().filter(|at| at.node == node.id) {
                    let key = (stage, at.replica, node.id.clone());
                    let ready_at = known.remove(&key).unwrap_or(self.now + START_TIME);
                    self.workers.insert(key, ready_at);
                    let mut status = worker(stage.revision.0, 0, at.replica.0, WorkerState::Starting);
                    if self.starts_fail {
                        (status.failed_starts, status.last_error) = (3, Some("no weights".into()));
                    } else if self.now >= ready_at {
                        status.state = WorkerState::Ready;
                        load.pools.push(PoolLoad {
                            stage,
                            ready: 1,
                            cost: Some(COST),
                            start_time: START_TIME,
                            idle_for: None,
                        });
                    }
                    statuses.push(status);
                }
                let clients = self.clients.get(deployment.spec.name.as_str());
                if deployment.placements.is_empty() && clients.is_some_and(|it| it.streams > 0) {
                    statuses.push(worker(stage.revision.0, 0, 1, WorkerState::Draining));
                }
            }
            let leases = &mut self.leader.leases;
            leases
                .renew(Some(node), node.incarnation, statuses, self.now)
                .unwrap();
            self.leader.loads.record_agent(&node.id, load, self.now);
        }
    }

    fn report_requests(&mut self) {
        let now = self.now;
        let mut load = LoadReport {
            topology_version: self.model.version,
            ..LoadReport::default()
        };
        for (name, clients) in &mut self.clients {
            let deployment = &self.model.serving(&name.parse().unwrap()).expect(name).deployment;
            let (stage, is_active) = (first_stage(deployment), deployment.activity.is_active());
            clients.held_since = clients
                .held_since
                .or(Some(now))
                .filter(|_| clients.rate > 0.0 && !is_active);
            let longest_wait = clients.held_since.map_or(Duration::ZERO, |since| now - since);
            clients.longest_wait = clients.longest_wait.max(longest_wait);
            let rate = if is_active { clients.rate } else { 0.0 };
            if rate > 0.0 {
                (clients.last_used, clients.served_for) = (Some(now), clients.served_for + TICK);
            }
            let ready = self
                .workers
                .iter()
                .filter(|((key, ..), at)| *key == stage && **at <= now)
                .count();
            // Requests leave the queue when they time out, after 3 s.
            clients.queued =
                (clients.queued + (rate - ready as f64 / COST) * TICK.as_secs_f64()).clamp(0.0, 3.0 * rate);
            clients.mean_rate += (rate - clients.mean_rate) / 10.0;
            let (arrivals, queued) = (clients.mean_rate, clients.queued);
            load.queues.push(QueueLoad {
                stage,
                arrivals,
                open: arrivals * COST + queued,
                queued: queued as u32,
            });
            let (open, held) = (clients.streams, clients.held_since.is_some().into());
            let idle_for = now - *clients.last_used.get_or_insert(now);
            load.pipelines.insert(
                deployment.spec.name.clone(),
                PipelineUse {
                    open,
                    held,
                    longest_wait,
                    idle_for,
                },
            );
        }
        if !self.is_gateway_silent {
            self.leader.loads.record_gateway("run", Some(load), now);
        }
    }
}

fn first_stage(deployment: &Deployment) -> StageKey {
    StageKey {
        revision: deployment.revision,
        stage: StageIndex(0),
    }
}
