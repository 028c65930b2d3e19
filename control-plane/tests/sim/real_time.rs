//! Checks histories of real processes that are killed, paused and isolated, with the same model as the
//! simulation.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use mosec_api::proto;
use mosec_api::proto::Phase;
use mosec_tests::{Cluster, Options, TIMEOUT};
use mosec_types::PipelineName;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use rustix::process::Signal;
use tonic::{Code, Status};

use crate::agent::Agent;
use crate::client::Recorder;
use crate::faults::Faults;
use crate::fixtures::canary_pipeline;
use crate::report::{self, Tally};
use crate::spec::{Action, CANARY_WEIGHT, History, Outcome, Rejection, Rollouts, View, verify};

/// Duration of the clients' activity in one history.
const FAULT_PERIOD: Duration = Duration::from_secs(5);
const CLIENTS: u64 = 4;
/// Timeout of one attempt at one member.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(3);
/// Name of the node that runs the replicas. Nodes that clients register run none.
const AGENT: &str = "agent";

/// `HISTORIES` sets the number of histories.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes minutes: see tests/SUITES.md"]
async fn histories_of_real_members_are_linearizable() {
    let env_number = |name: &str| std::env::var(name).ok().and_then(|text| text.parse().ok());
    let (histories, first) = (
        env_number("HISTORIES").unwrap_or(100),
        env_number("SIM_SEED").unwrap_or(1),
    );
    let mut options = Options::only_members(3);
    options.proxies = true;
    let mut cluster = Cluster::start(options).await.unwrap();
    let agent = Agent::start(cluster.control_client().unwrap(), AGENT).await;
    let mut tally = Tally::default();
    for seed in first..first + histories {
        let (history, faults) = run_history(&mut cluster, seed).await;
        let verdict = verify(&history, Rollouts::ByControlLoop);
        if let Err(problem) = &verdict {
            println!("history {seed}: {problem}");
        }
        tally.add(&format!("history {seed}"), &history, &faults, &verdict);
    }
    agent.stop().await;
    let text = format!(
        "# Histories of real processes\n\n\
         Result of {}: three members as processes on one machine, with links \
         that can be blocked, and a node whose replicas are ready immediately; {} histories of {CLIENTS} \
         clients and {} s.\n\n{}",
        report::today(),
        tally.histories,
        FAULT_PERIOD.as_secs(),
        tally.tables(),
    );
    println!("{text}");
    assert!(tally.failures.is_empty());
    cluster.clean_up();
}

/// Runs one history with unique names, then ends all faults.
async fn run_history(cluster: &mut Cluster, seed: u64) -> (History, Faults) {
    let mut rng = StdRng::seed_from_u64(seed);
    let recorder = Recorder::new();
    let end = tokio::time::Instant::now() + FAULT_PERIOD;
    let client = |cluster: &Cluster, id, rng| Client {
        id,
        prefix: format!("h{seed}-"),
        services: (1..=3).map(|member| cluster.service(member).unwrap()).collect(),
        recorder: recorder.clone(),
        rng,
        seq: 0,
    };
    let clients: Vec<_> = (1..=CLIENTS)
        .map(|id| tokio::spawn(client(cluster, id, StdRng::seed_from_u64(rng.random())).make_calls(end)))
        .collect();
    let faults = inject_faults(cluster, &mut rng, end).await;
    for client in clients {
        client.await.unwrap();
    }
    let mut last = client(cluster, 0, rng);
    let end = tokio::time::Instant::now() + TIMEOUT;
    while last.call(Action::Read).await == Outcome::Unknown {
        assert!(
            tokio::time::Instant::now() < end,
            "no read succeeded within {TIMEOUT:?} after all faults ended"
        );
    }
    let history = recorder.history();
    // Delete the pipelines of this history, because they would slow down the next ones.
    let client = cluster.control_client().unwrap();
    for side in ["left", "right"] {
        drop(client.delete(&PipelineName::new(last.name(side)).unwrap()).await);
    }
    (history, faults)
}

/// Injects faults until `end`, then ends them.
async fn inject_faults(cluster: &mut Cluster, rng: &mut StdRng, end: tokio::time::Instant) -> Faults {
    let mut faults = Faults::new();
    while tokio::time::Instant::now() < end {
        tokio::time::sleep(Duration::from_millis(rng.random_range(200..1200))).await;
        let duration = Duration::from_millis(rng.random_range(100..2000));
        let member = choose_member(cluster, rng).await;
        let fault = match rng.random_range(0..4) {
            0 => {
                cluster.kill_member(member).unwrap();
                tokio::time::sleep(duration).await;
                cluster.start_member(member).unwrap();
                "member killed"
            }
            1 => {
                cluster.members[&member].signal(Signal::STOP).unwrap();
                tokio::time::sleep(duration).await;
                cluster.members[&member].signal(Signal::CONT).unwrap();
                "member paused"
            }
            2 => {
                cluster.set_isolated(member, true);
                tokio::time::sleep(duration).await;
                cluster.set_isolated(member, false);
                "member isolated"
            }
            _ if rng.random_bool(0.3) => {
                cluster.kill_members().unwrap();
                cluster.start_members().unwrap();
                "all members killed"
            }
            _ => "none",
        };
        *faults.entry(fault).or_default() += 1;
    }
    faults
}

/// Chooses a random member or the leader. The leader is more likely.
async fn choose_member(cluster: &Cluster, rng: &mut StdRng) -> u64 {
    let random_member = rng.random_range(1..=3);
    if rng.random_bool(0.4) {
        return random_member;
    }
    let leader = tokio::time::timeout(Duration::from_millis(500), async {
        let status = cluster
            .service(random_member)
            .unwrap()
            .status(proto::StatusRequest {})
            .await;
        status.map_or(random_member, |status| status.into_inner().leader)
    });
    leader.await.unwrap_or(random_member)
}

type Service = proto::control_plane_client::ControlPlaneClient<tonic::transport::Channel>;

struct Client {
    id: u64,
    /// Prefix of all names in this history.
    prefix: String,
    services: Vec<Service>,
    recorder: Arc<Recorder>,
    rng: StdRng,
    seq: u64,
}

impl Client {
    fn name(&self, side: &str) -> String {
        format!("{}{side}", self.prefix)
    }

    async fn make_calls(mut self, end: tokio::time::Instant) {
        while tokio::time::Instant::now() < end {
            let pause = self.rng.random_range(0..300);
            tokio::time::sleep(Duration::from_millis(pause)).await;
            let action = self.choose_action();
            if let Outcome::View(view) = self.call(action).await
                && let Some(pipeline) = find_pipeline_with_canary(&view)
                && self.rng.random_bool(0.7)
            {
                let action = self.set_traffic(pipeline);
                self.call(action).await;
            }
        }
    }

    fn set_traffic(&mut self, pipeline: String) -> Action {
        // Sometimes this is the current weight.
        let weight = self.rng.random_range(0..=10) * 10;
        Action::SetTraffic { pipeline, weight }
    }

    fn choose_action(&mut self) -> Action {
        let side = if self.rng.random_bool(0.5) {
            "left"
        } else {
            "right"
        };
        let pipeline = self.name(side);
        match self.rng.random_range(0..100) {
            0..40 => Action::Read,
            40..65 => Action::Deploy {
                pipeline,
                mark: self.recorder.next_mark(),
            },
            65..75 => self.set_traffic(pipeline),
            75..81 => Action::Delete { pipeline },
            _ => Action::Register {
                node: format!("{}-{}", self.name("node"), self.rng.random_range(0..15)),
                incarnation: self.rng.random_range(1..=2),
            },
        }
    }

    async fn call(&mut self, action: Action) -> Outcome {
        let call = self.recorder.begin(self.id, action.clone());
        self.seq += 1;
        let attempts = if matches!(action, Action::Register { .. }) {
            1
        } else {
            5
        };
        let mut outcome = Outcome::Unknown;
        for _ in 0..attempts {
            let service = self.services[self.rng.random_range(0..self.services.len())].clone();
            let result = tokio::time::timeout(ATTEMPT_TIMEOUT, self.attempt(service, &action)).await;
            outcome = result.unwrap_or(Outcome::Unknown);
            if outcome != Outcome::Unknown {
                break;
            }
            tokio::time::sleep(Duration::from_millis(self.rng.random_range(20..320))).await;
        }
        self.recorder.end(call, outcome.clone());
        outcome
    }

    async fn attempt(&self, mut service: Service, action: &Action) -> Outcome {
        let dedup = Some(proto::Dedup {
            client: format!("{}{}", self.prefix, self.id),
            seq: self.seq,
        });
        const HOUR_MS: u64 = 3_600_000;
        let result = match action {
            Action::Read => service
                .status(proto::StatusRequest {})
                .await
                .map(|status| Outcome::View(self.view(status.into_inner()))),
            Action::Deploy { pipeline: name, mark } => {
                let mut spec = canary_pipeline(CANARY_WEIGHT);
                spec.stages[0].node_selector = [("node".to_owned(), AGENT.to_owned())].into();
                spec.name = PipelineName::new(name).unwrap();
                spec.routes[0].path = format!("/{name}");
                spec.source.argv = vec![mark.to_string()];
                let request = proto::DeployRequest {
                    spec: Some((&spec).into()),
                    dedup,
                    healthy_deadline_ms: HOUR_MS,
                    ..Default::default()
                };
                service
                    .deploy(request)
                    .await
                    .map(|reply| Outcome::Deployed(reply.into_inner().revision))
            }
            Action::Delete { pipeline } => {
                let pipeline = pipeline.clone();
                let request = proto::DeleteRequest {
                    pipeline,
                    dedup,
                    ..Default::default()
                };
                service.delete(request).await.map(|_| Outcome::Done(None))
            }
            Action::Register { node, incarnation } => {
                let request = proto::RegisterNodeRequest {
                    id: node.clone(),
                    incarnation: *incarnation,
                    // Otherwise, the call would wait for a lease.
                    ended_incarnation: Some(1),
                    address: "host:7443".into(),
                    labels: Default::default(),
                    ..Default::default()
                };
                let reply = service.register_node(request).await;
                reply.map(|reply| Outcome::Done(Some(reply.into_inner().version)))
            }
            Action::Rollback { .. }
            | Action::Restart { .. }
            | Action::SetSecret { .. }
            | Action::Renew { .. }
            | Action::Revoke { .. }
            | Action::SetAuthority { .. }
            | Action::DeleteSecret => unreachable!("the status does not show the marks of these calls"),
            Action::Canary { .. } | Action::Serve { .. } => {
                unreachable!("the control loop performs these steps")
            }
            Action::SetTraffic { pipeline, weight } => {
                let request = proto::SetTrafficRequest {
                    pipeline: pipeline.clone(),
                    weight: *weight,
                    dedup,
                    ..Default::default()
                };
                let reply = service.set_traffic(request).await;
                reply.map(|reply| Outcome::Done(Some(reply.into_inner().version)))
            }
        };
        result.unwrap_or_else(|status| outcome_of_error(action, &status))
    }

    /// Returns the part of a status that belongs to this history.
    fn view(&self, status: proto::StatusResponse) -> View {
        let mut pipelines: BTreeMap<String, Vec<(u64, u64)>> = BTreeMap::new();
        let mut shares: BTreeMap<String, BTreeMap<u64, u32>> = BTreeMap::new();
        for deployment in status
            .deployments
            .into_iter()
            .filter_map(|status| status.deployment)
        {
            let phase = deployment.phase();
            // A retiring revision only finishes its requests.
            if phase == Phase::Retiring {
                continue;
            }
            let Some(spec) = deployment.spec.filter(|spec| spec.name.starts_with(&self.prefix)) else {
                continue;
            };
            let argv = spec.source.map(|source| source.argv).unwrap_or_default();
            let mark = argv.first().and_then(|mark| mark.parse().ok()).unwrap_or(0);
            let shares = shares.entry(spec.name.clone()).or_default();
            if matches!(phase, Phase::Canary | Phase::Serving) {
                shares.insert(mark, deployment.weight);
            }
            pipelines
                .entry(spec.name)
                .or_default()
                .push((deployment.revision, mark));
        }
        pipelines
            .values_mut()
            .for_each(|revisions| revisions.sort_unstable());
        let nodes = status.nodes.into_iter().filter_map(|status| status.node);
        let nodes = nodes.filter(|node| node.id.starts_with(&self.prefix));
        View {
            version: status.version,
            pipelines,
            shares,
            nodes: nodes.map(|node| (node.id, node.incarnation)).collect(),
            ..View::default()
        }
    }
}

/// Returns the name of a pipeline with a serving revision and a canary, if there is one.
fn find_pipeline_with_canary(view: &View) -> Option<String> {
    let mut shares = view.shares.iter();
    shares
        .find(|(_, shares)| shares.len() > 1)
        .map(|(pipeline, _)| pipeline.clone())
}

fn outcome_of_error(action: &Action, status: &Status) -> Outcome {
    match status.code() {
        // There is no canary or no rollout. The status code does not distinguish these cases.
        Code::FailedPrecondition if matches!(action, Action::SetTraffic { .. }) => {
            Outcome::Rejected(Rejection::NotCanary)
        }
        Code::NotFound => Outcome::Rejected(Rejection::UnknownPipeline),
        Code::Aborted => Outcome::Rejected(Rejection::StaleIncarnation),
        Code::FailedPrecondition | Code::InvalidArgument | Code::Internal => {
            Outcome::Rejected(Rejection::Other)
        }
        _ => Outcome::Unknown,
    }
}
