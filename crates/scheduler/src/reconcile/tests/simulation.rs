//! A leader with simulated nodes and a gateway.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use mosec_types::load::{LoadReport, PipelineUse, PoolLoad, QueueLoad};
use mosec_types::recent::{Recent, ResponseRates, RevisionRates};
use mosec_types::topology::{Activity, Deployment, Placement};
use mosec_types::{
    NodeId, PipelineName, PipelineSpec, Revision, StageIndex, StageKey, Unreachable, WorkerState,
};

use super::network::{GATEWAY, Network};
use crate::fixtures::{
    deploy, gpu_stage, job_report, model, node_id, node_with_gpus, origin, pipeline, worker,
};
use crate::reconcile::LeaderState;
use crate::reports::lease::AgentSettings;
use crate::reports::links::Upstream;
use crate::state::format::FIFTH;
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
    pub(super) queued_jobs: u64,
    pub(super) job_time: Duration,
    /// The time at which each running job ends.
    pub(super) running_jobs: Vec<Instant>,
    pub(super) longest_wait: Duration,
    pub(super) served_for: Duration,
    /// Whether the last request has got no result.
    pub(super) is_unserved: bool,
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
    pub(super) start_time: Duration,
    /// Revisions whose workers fail to start.
    pub(super) broken: Vec<Revision>,
    /// Revisions whose workers load forever.
    pub(super) hanging: Vec<Revision>,
    /// A node on which no worker starts.
    pub(super) broken_node: Option<NodeId>,
    /// Whether workers start only on nodes that have their `files`.
    pub(super) is_hub_down: bool,
    files: BTreeSet<(NodeId, PipelineName)>,
    pub(super) download_time: Duration,
    /// The time at which each preparation ends.
    downloads: BTreeMap<(Revision, NodeId), Instant>,
    pub(super) failed_starts: BTreeSet<(Revision, NodeId)>,
    /// Nodes that have failed with their workers.
    pub(super) lost_nodes: Vec<NodeId>,
    pub(super) network: Network,
    /// Time for which workers with streams keep their GPUs after their removal.
    pub(super) drain_time: Duration,
    /// The time at which each of these workers ends.
    pub(super) draining: BTreeMap<(Revision, Placement), Instant>,
    crashes: u32,
    clients: BTreeMap<String, Clients>,
    /// The time at which each worker is ready.
    workers: BTreeMap<(Revision, Placement), Instant>,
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
        model.format = FIFTH;
        let mut this = Self {
            leader: LeaderState::begin(1, Default::default(), &model, now),
            model,
            now,
            decisions: Vec::new(),
            is_gateway_silent: false,
            starts_fail: false,
            start_time: START_TIME,
            broken: Vec::new(),
            hanging: Vec::new(),
            broken_node: None,
            is_hub_down: false,
            files: BTreeSet::new(),
            download_time: TICK,
            downloads: BTreeMap::new(),
            failed_starts: BTreeSet::new(),
            lost_nodes: Vec::new(),
            network: Network::default(),
            drain_time: Duration::ZERO,
            draining: BTreeMap::new(),
            crashes: 0,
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
        let reply = self.try_apply(command);
        assert!(!matches!(reply, Reply::Refused(_)), "{reply:?}");
    }

    pub(super) fn try_apply(&mut self, command: Command) -> Reply {
        let index = self.model.version + 1;
        apply(&mut self.model, index, command.into())
    }

    pub(super) fn drain(&mut self, node: &str, draining: bool) {
        let (node, origin) = (node_id(node), origin());
        self.apply(Command::DrainNode {
            node,
            draining,
            origin,
        });
    }

    pub(super) fn scale(&mut self, name: &str, replicas: u32) {
        self.apply(Command::Scale {
            pipeline: name.parse().unwrap(),
            replicas: [("s".into(), replicas)].into(),
            origin: origin(),
        });
    }

    pub(super) fn crash_newest_worker(&mut self) {
        self.workers.pop_last();
        self.crashes += 1;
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
            self.drain_workers();
            self.report_workers();
            self.report_requests();
            self.report_links();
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

    /// Returns whether a new worker of the revision would fail on the node.
    pub(super) fn fails_on(&self, deployment: &Deployment, node: &NodeId) -> bool {
        let has_files = || self.files.contains(&(node.clone(), deployment.spec.name.clone()));
        self.starts_fail
            || self.broken.contains(&deployment.revision)
            || self.broken_node.as_ref() == Some(node)
            || (self.is_hub_down && !has_files())
    }

    pub(super) fn is_ready(&self, revision: Revision, at: &Placement) -> bool {
        let ready_at = self.workers.get(&(revision, at.clone()));
        ready_at.is_some_and(|&ready_at| ready_at <= self.now)
    }

    /// Returns the revision that gets most requests of a pipeline, or `None` if the gateway holds or rejects them.
    fn receiver(&self, name: &str) -> Option<&Deployment> {
        let serving = &self.serving(name).deployment;
        let update = self.model.rolling_out(&serving.spec.name);
        let update = update.map(|it| &it.deployment).filter(|it| it.weight > 50);
        let is_open = serving.activity.is_active() || update.is_some_and(|it| it.weight == 100);
        is_open.then(|| update.unwrap_or(serving))
    }

    /// Returns whether a request would get its result without a wait.
    pub(super) fn responds(&self, name: &str) -> bool {
        self.responds_to(GATEWAY, name)
    }

    pub(super) fn responds_to(&self, gateway: &str, name: &str) -> bool {
        self.receiver(name).is_some_and(|it| {
            let ready = it.placements.iter().filter(|at| self.is_ready(it.revision, at));
            let ready = Vec::from_iter(ready);
            let arrivals = it.stages().fold(vec![gateway], |senders, (stage, _)| {
                let nodes = ready
                    .iter()
                    .filter(|at| at.stage == stage)
                    .map(|at| at.node.as_str());
                nodes
                    .filter(|to| senders.iter().any(|from| self.network.passes(from, to)))
                    .collect()
            });
            !arrivals.is_empty()
        })
    }

    /// Returns why the health check of a pipeline fails.
    pub(super) fn outage(&self, name: &str) -> Option<String> {
        let revision = self
            .receiver(name)
            .unwrap_or(&self.serving(name).deployment)
            .revision;
        let outage = self.leader.outages(&self.model, self.now).remove(&revision)?;
        (!outage.stages.is_empty()).then_some(outage.reason)
    }

    fn drain_workers(&mut self) {
        for ((revision, at), _) in self.workers.iter().filter(|(_, ready_at)| **ready_at <= self.now) {
            let Some(Rollout { deployment, .. }) = self.model.rollouts.get(revision) else {
                continue;
            };
            let clients = self.clients.get(deployment.spec.name.as_str());
            if !deployment.placements.contains(at) && clients.is_some_and(|it| it.streams > 0) {
                self.draining
                    .insert((*revision, at.clone()), self.now + self.drain_time);
            }
        }
        self.draining
            .retain(|(_, at), end| self.now < *end && !self.lost_nodes.contains(&at.node));
    }

    fn report_workers(&mut self) {
        let known = std::mem::take(&mut self.workers);
        for node in self
            .model
            .nodes
            .values()
            .filter(|it| !self.lost_nodes.contains(&it.id))
        {
            let (mut statuses, mut load) = (Vec::new(), LoadReport::default());
            let mut stopping_gpus = BTreeMap::new();
            let draining = Vec::from_iter(self.draining.keys().filter(|(_, at)| at.node == node.id));
            for (revision, at) in &draining {
                statuses.push(worker(
                    revision.0,
                    at.stage.0,
                    at.replica.0,
                    WorkerState::Draining,
                ));
                stopping_gpus.extend(at.gpus.iter().map(|&gpu| (gpu, 100)));
            }
            for Rollout { deployment, .. } in self.model.rollouts.values() {
                let revision = deployment.revision;
                for at in deployment.placements.iter().filter(|at| at.node == node.id) {
                    let has_old_worker = draining
                        .iter()
                        .any(|(it, old)| (*it, old.stage, old.replica) == (revision, at.stage, at.replica));
                    if has_old_worker || at.gpus.iter().any(|gpu| stopping_gpus.contains_key(gpu)) {
                        continue;
                    }
                    let key = (revision, at.clone());
                    let ready_at = known.get(&key).copied().unwrap_or(self.now + self.start_time);
                    let mut status = worker(revision.0, at.stage.0, at.replica.0, WorkerState::Starting);
                    status.restarts = self.crashes;
                    if self.now >= ready_at {
                        status.state = WorkerState::Ready;
                        self.workers.insert(key, ready_at);
                        self.files.insert((node.id.clone(), deployment.spec.name.clone()));
                        load.pools.push(PoolLoad {
                            stage: status.stage,
                            ready: 1,
                            cost: Some(COST),
                            start_time: self.start_time,
                            idle_for: None,
                        });
                    } else if self.fails_on(deployment, &node.id) {
                        (status.failed_starts, status.last_error) = (3, Some("no weights".into()));
                        self.failed_starts.insert((revision, node.id.clone()));
                    } else if !self.hanging.contains(&revision) {
                        self.workers.insert(key, ready_at);
                    }
                    statuses.push(status);
                }
                let clients = self.clients.get(deployment.spec.name.as_str());
                if !deployment.activity.has_replicas() && clients.is_some_and(|it| it.streams > 0) {
                    statuses.push(worker(revision.0, 0, 1, WorkerState::Draining));
                }
            }
            let mut prepared = BTreeMap::new();
            for stage in self.leader.scaler.stages_to_prepare(&node.id) {
                let (deployment, key) = (
                    &self.model.rollouts[&stage.revision].deployment,
                    (stage.revision, node.id.clone()),
                );
                if self.fails_on(deployment, &node.id) {
                    self.failed_starts.insert(key);
                    prepared.insert(stage, Err("no weights".into()));
                } else if self.now >= *self.downloads.entry(key).or_insert(self.now + self.download_time) {
                    self.files.insert((node.id.clone(), deployment.spec.name.clone()));
                    prepared.insert(stage, Ok(()));
                }
            }
            let leases = &mut self.leader.leases;
            leases
                .renew(Some(node), node.incarnation, statuses, self.now)
                .unwrap();
            leases.set_settings(
                &node.id,
                AgentSettings {
                    prepared: Some(prepared),
                    stopping_gpus,
                    ..Default::default()
                },
            );
            self.leader.loads.record_agent(&node.id, load, self.now);
        }
    }

    fn report_links(&mut self) {
        let gateways = self
            .network
            .gateways()
            .filter(|_| !self.is_gateway_silent)
            .map(Upstream::Gateway);
        let agents = self
            .model
            .nodes
            .keys()
            .filter(|it| !self.lost_nodes.contains(it))
            .map(Upstream::Agent);
        for from in gateways.chain(agents) {
            let (linked, unreachable) = self
                .network
                .connect(&self.model, from, &self.lost_nodes, self.now);
            self.leader
                .record_links(&self.model, from, Some(linked), &unreachable, self.now);
        }
    }

    fn report_requests(&mut self) {
        let now = self.now;
        let mut load = LoadReport {
            topology_version: self.model.version,
            ..LoadReport::default()
        };
        let mut all_clients = std::mem::take(&mut self.clients);
        let (mut jobs, mut recent) = (Vec::new(), Recent::default());
        for (name, clients) in &mut all_clients {
            let deployment = &self.serving(name).deployment;
            let (stage, is_active) = (first_stage(deployment), self.receiver(name).is_some());
            let is_rejected = deployment.activity == Activity::Failed
                && self.model.rolling_out(&deployment.spec.name).is_none();
            clients.held_since = clients
                .held_since
                .or(Some(now))
                .filter(|_| clients.rate > 0.0 && !is_active && !is_rejected);
            let longest_wait = clients.held_since.map_or(Duration::ZERO, |since| now - since);
            clients.longest_wait = clients.longest_wait.max(longest_wait);
            if clients.rate > 0.0 {
                clients.is_unserved = !self.responds(name);
            }
            let rate = if is_active { clients.rate } else { 0.0 };
            if rate > 0.0 {
                (clients.last_used, clients.served_for) = (Some(now), clients.served_for + TICK);
            }
            recent.revisions.push(RevisionRates {
                revision: stage.revision,
                responses: ResponseRates {
                    requests: rate,
                    ..ResponseRates::default()
                },
                latencies: Vec::new(),
            });
            let ready = self
                .workers
                .iter()
                .filter(|((revision, at), ready_at)| {
                    (*revision, at.stage) == (stage.revision, stage.stage) && **ready_at <= now
                })
                .count();
            clients.running_jobs.retain(|&end| now < end);
            assert!(
                clients.running_jobs.is_empty() || deployment.activity.has_replicas(),
                "a job is interrupted"
            );
            while is_active && clients.queued_jobs > 0 && clients.running_jobs.len() < ready {
                clients.queued_jobs -= 1;
                clients.running_jobs.push(now + clients.job_time);
            }
            let running = clients.running_jobs.len() as u32;
            jobs.push((&*deployment.spec, clients.queued_jobs, u64::from(running)));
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
            let (open, held) = (clients.streams + running, clients.held_since.is_some().into());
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
        load.recent = Some(recent);
        load.jobs = Some(job_report("store", &jobs));
        self.clients = all_clients;
        if !self.is_gateway_silent {
            let lost = self
                .lost_nodes
                .iter()
                .map(|node| Unreachable::new(node.clone(), "", "timed out"));
            self.leader
                .unreachable
                .record_report("run", "gateway", lost.collect(), now);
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
