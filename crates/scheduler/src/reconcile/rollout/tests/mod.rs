//! Tests of placements and rollout steps.

mod full_gpus;
mod trial;
mod weights;

use std::time::Duration;

use mosec_types::WorkerState::{BackOff, Draining, Ready, Starting};
use mosec_types::topology::NodeHealth::{Down, Suspect};
use mosec_types::topology::{Deployment, Node, Placement};
use mosec_types::worker::MAX_ERROR_BYTES;
use mosec_types::{Incarnation, NodeId, PipelineSpec, StageIndex, StageSpec, WorkerStatus};

use super::*;
use crate::fixtures::{
    deploy, gpu_stage, model, new_leases, node, node_id, node_with_gpus, pipeline, placement, promote,
    rollout, stage, up_node, with_canary, worker,
};
use crate::reconcile::placement::next_placement;
use crate::state::Origin;

const MINUTE: Duration = Duration::from_secs(60);

fn spec() -> PipelineSpec {
    pipeline("p", vec![stage("A", 2), stage("B", 1)])
}

fn two_nodes() -> [Node; 2] {
    [up_node("a"), up_node("b")]
}

/// Returns a state with revision 5 starting on nodes `a` and `b`.
fn starting_model() -> Model {
    let at = vec![placement(0, 1, "a"), placement(0, 2, "b"), placement(1, 1, "a")];
    model(
        7,
        [up_node("a"), up_node("b")],
        vec![rollout(5, &spec(), Phase::Starting, at)],
    )
}

/// Returns the phase decided at `age` of the rollout if the nodes have just reported these workers.
fn decide(model: &Model, reported: &[(&str, Vec<WorkerStatus>)], age: Duration) -> Option<Phase> {
    let (start, now) = (Instant::now(), Instant::now() + age);
    let mut leases = new_leases(model, start);
    for (name, workers) in reported {
        let node = &model.nodes[&NodeId::new(*name).unwrap()];
        leases
            .renew(Some(node), Incarnation(1), workers.clone(), now)
            .unwrap();
    }
    let mut tracker = RolloutTracker::default();
    tracker.observe(model, &new_leases(model, start), start);
    tracker.observe(model, &leases, now);
    match next_steps(model, &leases, &Traffic::default(), &tracker, now).as_slice() {
        [] => None,
        [
            Command::SetPhase {
                revision: Revision(5),
                phase,
            },
        ] => Some(phase.clone()),
        other => panic!("{other:?}"),
    }
}

/// Returns the placement decided without any reports from nodes.
fn decide_placement(model: &Model) -> Option<Command> {
    let now = Instant::now();
    let leases = new_leases(model, now);
    next_placement(model, &leases, now)
}

#[test]
fn anti_affinity_respects_the_current_scale() {
    let mut apart = stage("B", 1);
    apart.anti_affinity = vec![StageIndex(0)];
    let spec = pipeline("p", vec![stage("A", 4), apart]);
    let at = vec![placement(0, 1, "a"), placement(1, 1, "e")];
    let mut scaled = rollout(5, &spec, Phase::Serving, at);
    scaled.scale = [(StageIndex(0), 1), (StageIndex(1), 4)].into();
    scaled.deployment.replicas = vec![1, 4];
    let model = model(7, ["a", "b", "c", "d", "e"].map(up_node), vec![scaled]);
    let expected = [(0, 1, "a"), (1, 1, "e"), (1, 2, "b"), (1, 3, "c"), (1, 4, "d")];
    let places = expected.map(|(stage, replica, node)| placement(stage, replica, node));
    let expected = set_placement(places);
    assert_eq!(decide_placement(&model), Some(expected));
}

/// Returns the command that gives revision 5 of [`starting_model`] these placements.
fn set_placement(places: impl IntoIterator<Item = Placement>) -> Command {
    Command::SetPlacement {
        revision: Revision(5),
        places: places.into_iter().collect(),
        instead_of: None,
        based_on: 7,
    }
}

fn revision_5(model: &mut Model) -> &mut Deployment {
    &mut model.rollouts.get_mut(&Revision(5)).unwrap().deployment
}

fn failure_reason(phase: Option<Phase>) -> String {
    match phase {
        Some(Phase::Failed { reason }) => reason,
        other => panic!("not failed: {other:?}"),
    }
}

#[test]
fn revision_serves_when_all_replicas_are_ready() {
    let both = |a2, b| {
        [
            ("a", vec![worker(5, 0, 1, Ready), worker(5, 1, 1, a2)]),
            ("b", vec![worker(5, 0, 2, b)]),
        ]
    };
    assert_eq!(
        decide(&starting_model(), &both(Ready, Ready), MINUTE),
        Some(Phase::Serving)
    );
    assert_eq!(decide(&starting_model(), &both(Ready, Starting), MINUTE), None);
    assert_eq!(decide(&starting_model(), &both(BackOff, Ready), MINUTE), None);
    assert_eq!(
        decide(&starting_model(), &both(Ready, Ready)[..1], MINUTE),
        None,
        "node b does not report"
    );

    let mut other_revision = both(Ready, Ready);
    other_revision[1].1[0] = worker(4, 0, 2, Ready);
    assert_eq!(decide(&starting_model(), &other_revision, MINUTE), None);

    let mut partly = starting_model();
    revision_5(&mut partly).placements.pop();
    assert_eq!(
        decide(&partly, &both(Ready, Ready), MINUTE),
        None,
        "a replica is not placed"
    );

    let mut serving = starting_model();
    revision_5(&mut serving).phase = Phase::Serving;
    assert_eq!(
        decide(&serving, &both(Ready, Ready), MINUTE),
        None,
        "nothing to decide"
    );
}

#[test]
fn waiting_for_the_gpus_of_a_draining_replica_has_no_time_limit() {
    let draining = worker(4, 0, 2, Draining);
    for (gpus, workers, has_failed) in [
        (vec![0], vec![draining.clone()], false),
        (vec![], vec![draining.clone()], true),
        (vec![0], vec![draining, worker(5, 0, 2, Starting)], true),
        (vec![0], vec![], true),
    ] {
        let mut model = starting_model();
        revision_5(&mut model).placements[1].gpus = gpus;
        let phase = decide(&model, &[("b", workers)], 9 * MINUTE);
        assert_eq!(
            matches!(phase, Some(Phase::Failed { .. })),
            has_failed,
            "{phase:?}"
        );
    }
}

#[test]
fn worker_that_cannot_start_fails_the_revision() {
    let broken = |failed_starts, error: &str| WorkerStatus {
        failed_starts,
        last_error: Some(error.to_owned()),
        ..worker(5, 0, 2, BackOff)
    };
    let traceback = "Traceback (most recent call last):\n  ...\nValueError: \x1b[31mno model\x1b[0m";
    assert_eq!(
        decide(&starting_model(), &[("b", vec![broken(2, traceback)])], MINUTE),
        None,
        "it may still start"
    );
    assert_eq!(
        failure_reason(decide(
            &starting_model(),
            &[("b", vec![broken(3, traceback)])],
            MINUTE
        )),
        "stage A replica 2 on node b failed to start 3 times: Traceback (most recent call last):\n  ...\nValueError:  [31mno model [0m"
    );
    let long = format!("{}the end", "é\u{1}".repeat(MAX_ERROR_BYTES));
    let long = failure_reason(decide(
        &starting_model(),
        &[("b", vec![broken(3, &long)])],
        MINUTE,
    ));
    assert!(long.len() <= MAX_ERROR_BYTES, "the state keeps the whole text");
    assert!(long.starts_with("stage A replica 2 on node b") && long.ends_with("the end"));
    assert!(
        serde_json::to_string(&long).unwrap().len() < 40_000,
        "fits into a log entry"
    );

    let elsewhere = [("a", vec![broken(3, "not placed here")])];
    assert_eq!(decide(&starting_model(), &elsewhere, MINUTE), None);
}

#[test]
fn stage_is_unready_if_its_nodes_report_it() {
    let spec = pipeline("p", vec![stage("first", 1), stage("second", 2)]);
    let placements = vec![placement(0, 1, "a"), placement(1, 1, "a"), placement(1, 2, "b")];
    let now = Instant::now();
    let b_node = node_id("b");
    let unready = |is_unreachable: bool, reported: &[(&str, Vec<WorkerStatus>)]| {
        let nodes = [up_node("a"), node("b", Suspect, &[])];
        let unreachable = is_unreachable.then_some(&b_node).into_iter().collect();
        let model = model(
            1,
            nodes,
            vec![rollout(1, &spec, Phase::Serving, placements.clone())],
        );
        let mut leases = new_leases(&model, now);
        for (name, workers) in reported {
            let node = model.nodes.get(&node_id(name));
            leases.renew(node, Incarnation(1), workers.clone(), now).unwrap();
        }
        let deployment = &model.rollouts[&Revision(1)].deployment;
        let view = RevisionView {
            model: &model,
            leases: &leases,
            deployment,
            now,
        };
        let stages = view.unready_stages(&unreachable);
        stages.into_iter().map(|stage| stage.0).collect::<Vec<_>>()
    };
    let [ready, failing] = [Ready, BackOff];
    let a = ("a", vec![worker(1, 0, 1, ready), worker(1, 1, 1, failing)]);
    assert_eq!(unready(false, &[]), [0; 0], "a new leader has no reports yet");
    assert_eq!(
        unready(false, std::slice::from_ref(&a)),
        [0; 0],
        "node b may serve"
    );
    assert_eq!(unready(true, std::slice::from_ref(&a)), [1]);
    let b = ("b", vec![worker(1, 1, 2, failing)]);
    assert_eq!(unready(false, &[a.clone(), b]), [1]);
    let b = ("b", vec![worker(1, 1, 2, ready)]);
    assert_eq!(unready(false, &[a, b]), [0; 0]);
}

#[test]
fn a_replica_that_fails_its_requests_fails_the_rollout() {
    let failing = WorkerStatus {
        failing: Some(0),
        ..worker(5, 1, 1, Ready)
    };
    let reported = [
        ("a", vec![worker(5, 0, 1, Ready), failing]),
        ("b", vec![worker(5, 0, 2, Ready)]),
    ];
    assert_eq!(
        failure_reason(decide(&starting_model(), &reported, 2 * MINUTE)),
        "not healthy within 120s: stage B replica 1 on node a fails its requests"
    );
}

#[test]
fn missed_deadline_names_the_missing_replicas() {
    let failing = WorkerStatus {
        failed_starts: 1,
        last_error: Some("ImportError: torch".into()),
        ..worker(5, 1, 1, BackOff)
    };
    let reported = [("a", vec![worker(5, 0, 1, Ready), failing])];
    assert_eq!(
        decide(
            &starting_model(),
            &reported,
            2 * MINUTE - Duration::from_millis(1)
        ),
        None
    );
    assert_eq!(
        failure_reason(decide(&starting_model(), &reported, 2 * MINUTE)),
        "not healthy within 120s: stage A replica 2 on node b is unknown because its node does not report (up); \
         stage B replica 1 on node a is back-off\nlast error of stage B replica 1 on node a: ImportError: torch"
    );
    let with_selector = StageSpec {
        node_selector: [("gpu".to_owned(), "t4".to_owned())].into(),
        ..stage("A", 1)
    };
    let unplaced = |stage| vec![rollout(5, &pipeline("p", vec![stage]), Phase::Starting, vec![])];
    let without_suitable_node = model(7, [up_node("a")], unplaced(with_selector));
    assert_eq!(
        failure_reason(decide(&without_suitable_node, &[("a", vec![])], 2 * MINUTE)),
        "not healthy within 120s: stage A replica 1 cannot be placed: a has no label gpu=t4"
    );
    let many_unplaced = model(7, [], unplaced(stage("A", 20)));
    assert!(failure_reason(decide(&many_unplaced, &[], 2 * MINUTE)).ends_with("; and 12 more"));
}

#[test]
fn progress_deadline_restarts_with_each_ready_replica() {
    let mut spec = spec();
    spec.rollout.progress_deadline = Some(Duration::from_secs(150));
    let at = vec![placement(0, 1, "a"), placement(0, 2, "a"), placement(1, 1, "a")];
    let model = model(7, [up_node("a")], vec![rollout(5, &spec, Phase::Starting, at)]);
    let (start, mut tracker) = (Instant::now(), RolloutTracker::default());
    let mut decide = |seconds, ready: u32| {
        let now = start + Duration::from_secs(seconds);
        let state = |replica| if replica <= ready { Ready } else { Starting };
        let mut workers: Vec<_> = (1..=2)
            .map(|replica| worker(5, 0, replica, state(replica)))
            .collect();
        workers.push(worker(5, 1, 1, Starting));
        let mut leases = new_leases(&model, now);
        let node = &model.nodes[&NodeId::new("a").unwrap()];
        leases.renew(Some(node), Incarnation(1), workers, now).unwrap();
        tracker.observe(&model, &leases, now);
        let steps = next_steps(&model, &leases, &Traffic::default(), &tracker, now);
        steps.into_iter().next().map(|step| match step {
            Command::SetPhase { phase, .. } => failure_reason(Some(phase)),
            other => panic!("{other:?}"),
        })
    };
    // The total is longer than the deployment's deadline of two minutes. A replica that fails and recovers is
    // not progress.
    for (seconds, ready) in [(0, 0), (149, 1), (298, 2), (310, 1), (400, 2), (447, 2)] {
        assert_eq!(decide(seconds, ready), None, "{seconds} s");
    }
    assert_eq!(
        decide(448, 2).unwrap(),
        "no further replica was ready within 150s: stage B replica 1 on node a is starting"
    );
}

#[test]
fn replicas_move_away_from_nodes_that_are_down() {
    assert_eq!(decide_placement(&starting_model()), None);
    let mut lost = starting_model();
    lost.nodes
        .insert(NodeId::new("b").unwrap(), node("b", Suspect, &[]));
    assert_eq!(decide_placement(&lost), None, "a suspect node keeps its replicas");
    lost.nodes.insert(NodeId::new("b").unwrap(), node("b", Down, &[]));
    let moved = vec![placement(0, 1, "a"), placement(0, 2, "a"), placement(1, 1, "a")];
    assert_eq!(decide_placement(&lost), Some(set_placement(moved)));

    let failed = rollout(6, &spec(), Phase::Failed { reason: "x".into() }, vec![]);
    assert_eq!(
        decide_placement(&model(7, [up_node("a")], vec![failed])),
        None,
        "a failed revision gets no replicas"
    );
}

#[test]
fn revisions_are_spread_over_the_nodes() {
    let one = pipeline("q", vec![stage("A", 1)]);
    let first = rollout(3, &one, Phase::Serving, vec![placement(0, 1, "a")]);
    let second = rollout(5, &one, Phase::Starting, vec![]);
    let expected = set_placement([placement(0, 1, "b")]);
    assert_eq!(
        decide_placement(&model(7, [up_node("a"), up_node("b")], vec![first, second])),
        Some(expected)
    );
}

/// A simulated cluster in which every placed replica is ready immediately, except those of broken revisions.
struct SimulatedCluster {
    model: Model,
    index: u64,
    tracker: RolloutTracker,
    traffic: Traffic,
    now: Instant,
    /// Revisions whose workers never become ready.
    broken: Vec<u64>,
    /// Replicas that are not ready in any stage, with their revisions.
    unready: Vec<(u64, u32)>,
}

impl SimulatedCluster {
    fn new(nodes: impl IntoIterator<Item = Node>) -> Self {
        Self {
            model: model(1, nodes, vec![]),
            index: 1,
            tracker: RolloutTracker::default(),
            traffic: Traffic::default(),
            now: Instant::now(),
            broken: Vec::new(),
            unready: Vec::new(),
        }
    }

    /// Returns a cluster in which `spec` serves as revision 2.
    fn serving(nodes: impl IntoIterator<Item = Node>, spec: &PipelineSpec) -> Self {
        let mut cluster = Self::new(nodes);
        cluster.deploy(spec);
        cluster.settle();
        cluster
    }

    fn deployment(&self, revision: u64) -> &Deployment {
        &self.model.rollouts[&Revision(revision)].deployment
    }

    /// Returns the reason why this revision has failed.
    fn failure(&self, revision: u64) -> String {
        failure_reason(Some(self.deployment(revision).phase.clone()))
    }

    fn apply(&mut self, command: Command) -> u64 {
        self.index += 1;
        let reply = crate::state::apply(&mut self.model, self.index, command.into());
        assert!(!matches!(reply, crate::state::Reply::Refused(_)), "{reply:?}");
        self.index
    }

    fn deploy(&mut self, spec: &PipelineSpec) -> u64 {
        self.apply(deploy(spec, 60_000))
    }

    fn leases(&self) -> Leases {
        let mut leases = new_leases(&self.model, self.now);
        for node in self.model.nodes.values() {
            let mut workers = Vec::new();
            for (revision, rollout) in &self.model.rollouts {
                let here = rollout
                    .deployment
                    .placements
                    .iter()
                    .filter(|place| place.node == node.id);
                for place in here {
                    let replica = place.replica.0;
                    let is_starting =
                        self.broken.contains(&revision.0) || self.unready.contains(&(revision.0, replica));
                    let state = if is_starting { Starting } else { Ready };
                    workers.push(worker(revision.0, place.stage.0, replica, state));
                }
            }
            leases
                .renew(Some(node), Incarnation(1), workers, self.now)
                .unwrap();
        }
        leases
    }

    /// Runs the leader's control loop once and returns its decision.
    fn run_once(&mut self) -> Option<Command> {
        let leases = self.leases();
        self.tracker.observe(&self.model, &leases, self.now);
        let mut steps = next_steps(&self.model, &leases, &self.traffic, &self.tracker, self.now);
        let command = next_placement(&self.model, &leases, self.now).or_else(|| steps.pop())?;
        self.apply(command.clone());
        Some(command)
    }

    /// Runs the control loop until nothing is left to decide. Returns the summary after each step of a rollout.
    fn settle(&mut self) -> Vec<String> {
        let mut steps = Vec::new();
        for _ in 0..200 {
            match self.run_once() {
                None => return steps,
                Some(Command::SetPlacement { .. }) => self.check_ready_replicas(),
                Some(_) => {
                    self.check_ready_replicas();
                    steps.push(self.summary());
                }
            }
        }
        panic!("the rollout never ends: {steps:#?}");
    }

    /// Checks that each revision with requests has a ready replica of each stage.
    fn check_ready_replicas(&self) {
        for rollout in self.model.rollouts.values() {
            let deployment = &rollout.deployment;
            if !deployment.phase.accepts_requests() || deployment.weight == 0 {
                continue;
            }
            for (stage, _) in deployment.stages() {
                let placed = deployment.placements.iter().any(|place| place.stage == stage);
                let is_broken = self.broken.contains(&deployment.revision.0);
                assert!(
                    placed && !is_broken,
                    "{} has no replica of stage {stage}: {deployment:?}",
                    self.summary()
                );
            }
        }
    }

    /// Returns the reason why this revision's rollout waits.
    fn wait_reason(&self, revision: u64) -> Option<WaitReason> {
        let rollout = &self.model.rollouts[&Revision(revision)];
        wait_reason(
            &self.model,
            &self.leases(),
            &self.traffic,
            &self.tracker,
            rollout,
            self.now,
        )
    }

    /// Returns the same reason as text.
    fn wait_text(&self, revision: u64) -> Option<String> {
        self.wait_reason(revision).map(|reason| reason.to_string())
    }

    /// Returns each revision as `number phase weight% replicas`.
    fn summary(&self) -> String {
        let summary = |(revision, rollout): (&Revision, &Rollout)| {
            let deployment = &rollout.deployment;
            let counts: Vec<_> = deployment
                .stages()
                .map(|(index, _)| deployment.replica_count(index).to_string())
                .collect();
            format!(
                "{revision} {} {}% {}",
                deployment.phase.name(),
                deployment.weight,
                counts.join(",")
            )
        };
        let running = self
            .model
            .rollouts
            .iter()
            .filter(|(_, rollout)| rollout.deployment.phase.needs_replicas());
        running.map(summary).collect::<Vec<_>>().join(" | ")
    }

    fn advance_time(&mut self, time: Duration) {
        self.now += time;
    }
}

#[test]
fn update_without_a_limit_takes_one_step() {
    let mut cluster = SimulatedCluster::new(two_nodes());
    cluster.deploy(&spec());
    assert_eq!(cluster.settle(), ["2 serving 100% 2,1"]);
    cluster.deploy(&spec());
    assert_eq!(cluster.settle(), ["5 serving 100% 2,1"]);
}

#[test]
fn rolling_update_respects_max_parallel() {
    let mut spec = pipeline("p", vec![stage("A", 4), stage("B", 2)]);
    spec.rollout.max_parallel = 1;
    let mut cluster = SimulatedCluster::serving(two_nodes(), &spec);
    cluster.deploy(&spec);
    assert_eq!(
        cluster.settle(),
        [
            "2 serving 75% 3,2 | 5 rolling 25% 2,1",
            "2 serving 50% 2,1 | 5 rolling 50% 3,2",
            "2 serving 25% 1,1 | 5 rolling 75% 4,2",
            "5 serving 100% 4,2",
        ]
    );
}

#[test]
fn update_that_adds_replicas_leaves_the_old_revision_enough_for_its_share() {
    let mut cluster = SimulatedCluster::serving(two_nodes(), &pipeline("p", vec![stage("A", 2)]));
    let mut spec = pipeline("p", vec![stage("A", 5)]);
    spec.rollout.max_parallel = 1;
    cluster.deploy(&spec);
    assert_eq!(
        cluster.settle(),
        [
            "2 serving 80% 2 | 5 rolling 20% 2",
            "2 serving 60% 2 | 5 rolling 40% 3",
            "2 serving 40% 1 | 5 rolling 60% 4",
            "2 serving 20% 1 | 5 rolling 80% 5",
            "5 serving 100% 5"
        ]
    );
}

fn spec_with_canary(auto_promote: bool) -> PipelineSpec {
    let mut spec = with_canary(pipeline("p", vec![stage("A", 2)]));
    spec.rollout.canary.as_mut().unwrap().auto_promote = auto_promote;
    spec.rollout.max_parallel = 1;
    spec.rollout.min_healthy_time = Duration::from_secs(10);
    spec.rollout.thresholds.max_errors = Some(100);
    spec
}

/// Reports these numbers for all revisions.
fn report_requests(cluster: &mut SimulatedCluster, requests: u64, errors: u64) {
    let counts = mosec_types::traffic::Counts {
        requests,
        errors,
        ..Default::default()
    };
    let counts = (0..100).map(|revision| (Revision(revision), counts)).collect();
    cluster.traffic.record_report("g", counts, cluster.now);
}

#[test]
fn canary_waits_for_promotion() {
    let mut cluster = SimulatedCluster::serving(two_nodes(), &spec_with_canary(false));
    let canary = cluster.deploy(&spec_with_canary(false));
    assert_eq!(cluster.settle(), [""; 0], "the canary must be healthy for longer");
    let wait_text = |cluster: &SimulatedCluster| cluster.wait_text(canary);
    assert_eq!(wait_text(&cluster).unwrap(), "min_healthy_time: 0s of 10s");
    cluster.advance_time(Duration::from_secs(10));
    assert_eq!(wait_text(&cluster), None, "the rollout can continue");
    assert_eq!(cluster.settle(), ["2 serving 90% 2 | 5 canary 10% 1"]);
    assert_eq!(
        wait_text(&cluster).unwrap(),
        "promotion: mosectl rollout promote p"
    );
    cluster.advance_time(10 * MINUTE);
    assert_eq!(cluster.settle(), [""; 0], "the canary waits until it is promoted");
    assert_eq!(
        wait_text(&cluster).unwrap(),
        "promotion: mosectl rollout promote p"
    );
    report_requests(&mut cluster, 2, 0);
    assert_eq!(
        wait_text(&cluster).unwrap(),
        "promotion: mosectl rollout promote p"
    );
    report_requests(&mut cluster, 47, 45);
    assert_eq!(
        wait_text(&cluster).unwrap(),
        "50 requests before its thresholds apply, and exceeds them so far"
    );
    cluster.apply(promote());
    assert_eq!(cluster.settle(), ["2 serving 50% 1 | 5 rolling 50% 2"]);
    assert_eq!(wait_text(&cluster).unwrap(), "min_healthy_time: 0s of 10s");
    cluster.advance_time(Duration::from_secs(10));
    assert_eq!(cluster.settle(), ["5 serving 100% 2"]);
}

#[test]
fn promoted_canary_replicas_skip_the_second_min_healthy_time() {
    // Both canaries are promoted immediately. Only new replicas must be ready for `min_healthy_time`.
    for (replicas, steps) in [(1, 1), (2, 0)] {
        let mut spec = spec_with_canary(false);
        spec.rollout.canary.as_mut().unwrap().replicas = replicas;
        let mut cluster = SimulatedCluster::serving(two_nodes(), &spec);
        let canary = cluster.deploy(&spec);
        cluster.settle();
        cluster.advance_time(Duration::from_secs(10));
        cluster.settle();
        cluster.apply(promote());
        let mut waits = 0;
        cluster.settle();
        while cluster.model.rolling_out(&spec.name).is_some() {
            waits += 1;
            cluster.advance_time(Duration::from_secs(10));
            cluster.settle();
        }
        assert_eq!(cluster.summary(), format!("{canary} serving 100% 2"));
        assert_eq!(waits, steps, "with a canary of {replicas}");
    }
}

#[test]
fn canary_receives_requests_for_min_healthy_time_before_it_is_auto_promoted() {
    let mut cluster = SimulatedCluster::serving(two_nodes(), &spec_with_canary(true));
    let canary = cluster.deploy(&spec_with_canary(true));
    cluster.settle();
    cluster.advance_time(Duration::from_secs(10));
    report_requests(&mut cluster, 1000, 0);
    assert_eq!(cluster.settle(), ["2 serving 90% 2 | 5 canary 10% 1"]);
    // Time before the canary took requests does not count.
    cluster.advance_time(Duration::from_secs(9));
    assert_eq!(cluster.settle(), [""; 0]);
    assert_eq!(cluster.wait_text(canary).unwrap(), "min_healthy_time: 9s of 10s");
    cluster.advance_time(Duration::from_secs(1));
    let steps = cluster.settle();
    assert_eq!(steps.last().unwrap(), "2 serving 50% 1 | 5 rolling 50% 2");
}

#[test]
fn canary_is_auto_promoted_within_its_thresholds() {
    let mut cluster = SimulatedCluster::serving(two_nodes(), &spec_with_canary(true));
    let canary = cluster.deploy(&spec_with_canary(true));
    cluster.settle();
    cluster.advance_time(Duration::from_secs(10));
    cluster.settle();
    cluster.advance_time(Duration::from_secs(10));
    report_requests(&mut cluster, 49, 0);
    assert_eq!(cluster.settle(), [""; 0], "too few requests");
    let wait_reason = cluster.wait_reason(canary);
    let (found, wanted) = (49, 50);
    assert_eq!(wait_reason, Some(WaitReason::Requests { found, wanted }));
    report_requests(&mut cluster, 50, 0);
    let steps = cluster.settle();
    assert_eq!(
        steps,
        [
            "2 serving 90% 2 | 5 canary 10% 1",
            "2 serving 50% 1 | 5 rolling 50% 2"
        ]
    );
}

/// Returns a cluster in which a revision with a canary phase has replaced an earlier one.
fn cluster_with_previous_revision() -> (SimulatedCluster, PipelineSpec) {
    let mut cluster = SimulatedCluster::new(two_nodes());
    let mut spec = spec_with_canary(false);
    spec.stages[0].replicas = 4;
    for _ in 0..2 {
        let revision = cluster.deploy(&spec);
        cluster.settle();
        // The first revision replaces no other, so it needs no promotion.
        if cluster.model.rolling_out(&spec.name).is_some() {
            cluster.apply(promote());
        }
        while cluster.model.rolling_out(&spec.name).is_some() {
            cluster.advance_time(Duration::from_secs(10));
            cluster.settle();
        }
        assert_eq!(cluster.summary(), format!("{revision} serving 100% 4"));
    }
    (cluster, spec)
}

fn rollback() -> Command {
    Command::Rollback {
        pipeline: spec().name,
        to: None,
        healthy_deadline_ms: 60_000,
        origin: Origin::default(),
        skip_canary: true,
        is_limited: false,
    }
}

#[test]
fn rollback_only_waits_for_replicas() {
    let (mut cluster, spec) = cluster_with_previous_revision();
    let serving = cluster.model.serving(&spec.name).unwrap().deployment.revision;
    let next = cluster.apply(rollback());
    // The rollback skips the canary and `min_healthy_time`, but respects `max_parallel`.
    assert_eq!(
        cluster.settle(),
        [
            format!("{serving} serving 75% 3 | {next} rolling 25% 2"),
            format!("{serving} serving 50% 2 | {next} rolling 50% 3"),
            format!("{serving} serving 25% 1 | {next} rolling 75% 4"),
            format!("{next} serving 100% 4"),
        ]
    );
}

#[test]
fn unhealthy_rollback_is_reverted() {
    let (mut cluster, _) = cluster_with_previous_revision();
    let before = cluster.summary();
    let next = cluster.apply(rollback());
    cluster.broken.push(next);
    assert_eq!(cluster.settle(), [""; 0]);
    cluster.advance_time(MINUTE);
    assert_eq!(cluster.settle(), [before]);
}

#[test]
fn rollback_replaces_a_canary() {
    let (mut cluster, spec) = cluster_with_previous_revision();
    let serving = cluster.model.serving(&spec.name).unwrap().deployment.revision;
    let canary = cluster.deploy(&spec);
    cluster.settle();
    cluster.advance_time(Duration::from_secs(10));
    cluster.settle();
    assert_eq!(
        cluster.summary(),
        format!("{serving} serving 90% 4 | {canary} canary 10% 1")
    );
    let next = cluster.apply(rollback());
    assert_eq!(
        cluster.summary(),
        format!("{serving} serving 100% 4 | {next} starting 0% 1")
    );
    let steps = cluster.settle();
    assert_eq!(steps.last().unwrap(), &format!("{next} serving 100% 4"));
}

#[test]
fn exceeded_threshold_reverts_the_update() {
    let mut cluster = SimulatedCluster::serving(two_nodes(), &spec_with_canary(false));
    let canary = cluster.deploy(&spec_with_canary(false));
    report_requests(&mut cluster, 1000, 500);
    assert_eq!(
        cluster.settle(),
        [""; 0],
        "counts are ignored before the canary takes requests"
    );
    cluster.advance_time(Duration::from_secs(10));
    assert_eq!(
        cluster.settle(),
        ["2 serving 90% 2 | 5 canary 10% 1", "2 serving 100% 2"]
    );
    let reason = cluster.failure(canary);
    assert!(
        reason.starts_with("as canary, 500 of 1000 requests failed (50.00%)"),
        "{reason}"
    );
}

#[test]
fn unhealthy_step_reverts_the_update() {
    let mut spec = pipeline("p", vec![stage("A", 4)]);
    spec.rollout.max_parallel = 1;
    let mut cluster = SimulatedCluster::serving(two_nodes(), &spec);
    let next = cluster.deploy(&spec);
    cluster.broken.push(next);
    assert_eq!(cluster.settle(), [""; 0]);
    cluster.advance_time(MINUTE);
    assert_eq!(cluster.settle(), ["2 serving 100% 4"]);
}

#[test]
fn replicas_are_replaced_in_place_without_spare_capacity() {
    for (nodes, max_parallel) in [
        (vec![node_with_gpus("a", 2), node_with_gpus("b", 2)], 1),
        (vec![node_with_gpus("a", 2), node_with_gpus("b", 2)], 0),
    ] {
        let mut spec = pipeline("p", vec![gpu_stage("A", 2), gpu_stage("B", 2)]);
        spec.rollout.max_parallel = max_parallel;
        let mut cluster = SimulatedCluster::serving(nodes, &spec);
        let next = cluster.deploy(&spec);
        let steps = cluster.settle();
        assert_eq!(
            steps.last().unwrap(),
            &format!("{next} serving 100% 2,2"),
            "{steps:#?}"
        );
        assert!(
            steps.iter().any(|step| step.contains("serving 50% 1,1 |")),
            "{steps:#?}"
        );
    }
}

#[test]
fn unplaceable_replicas_do_not_displace_serving_ones() {
    for gpus in [0, 1] {
        let nodes = [node_with_gpus("a", gpus), node_with_gpus("b", gpus)];
        let mut cluster = SimulatedCluster::serving(nodes, &pipeline("p", vec![stage("A", 2)]));
        let mut spec = pipeline("p", vec![gpu_stage("A", 2)]);
        spec.stages[0].needs.gpus = 200;
        let next = cluster.deploy(&spec);
        cluster.settle();
        assert_eq!(
            cluster.summary(),
            format!("2 serving 100% 2 | {next} starting 0% 1")
        );
        assert_eq!(cluster.deployment(2).placements.len(), 2);
        cluster.advance_time(MINUTE);
        assert_eq!(cluster.settle(), ["2 serving 100% 2"]);
    }
}

#[test]
fn serving_revision_keeps_its_last_replica() {
    let spec = pipeline("p", vec![gpu_stage("A", 1)]);
    let mut cluster = SimulatedCluster::serving([node_with_gpus("a", 1)], &spec);
    let next = cluster.deploy(&spec);
    assert_eq!(cluster.settle(), [""; 0]);
    cluster.advance_time(MINUTE);
    assert_eq!(cluster.settle(), ["2 serving 100% 1"]);
    let reason = cluster.failure(next);
    assert!(
        reason.contains("stage A replica 1 cannot be placed: a has 0 of 1 GPUs free (needed: 1)"),
        "{reason}"
    );
}

#[test]
fn failed_in_place_update_restores_the_serving_replicas() {
    let spec = pipeline("p", vec![gpu_stage("A", 2)]);
    let mut cluster = SimulatedCluster::serving([node_with_gpus("a", 2)], &spec);
    let next = cluster.deploy(&spec);
    cluster.broken.push(next);
    cluster.settle();
    assert_eq!(
        cluster.summary(),
        format!("2 serving 100% 1 | {next} starting 0% 1")
    );
    cluster.advance_time(MINUTE);
    cluster.settle();
    assert_eq!(cluster.summary(), "2 serving 100% 2");
    assert_eq!(cluster.deployment(2).placements.len(), 2);
}

proptest::proptest! {
    #![proptest_config(proptest::prelude::ProptestConfig::with_cases(300))]

    /// Checks that every update ends, and that a revision with requests always has replicas of every stage.
    #[test]
    fn updates_end_and_always_keep_replicas_for_requests(
        counts in proptest::collection::vec((1u32..5, 1u32..5, proptest::bool::ANY), 1..4),
        gpus in proptest::collection::vec(0usize..4, 1..4),
        max_parallel in 0u32..3,
        fails in proptest::bool::ANY,
    ) {
        let nodes = gpus.iter().enumerate().map(|(index, &gpus)| node_with_gpus(&format!("n{index}"), gpus));
        let mut cluster = SimulatedCluster::new(nodes);
        let spec = |next: bool| {
            let stages = counts.iter().enumerate().map(|(index, &(old, new, gpu))| {
                let (name, count) = (format!("S{index}"), if next { new } else { old });
                if gpu { gpu_stage(&name, count) } else { stage(&name, count) }
            });
            let mut spec = pipeline("p", stages.collect());
            spec.rollout.max_parallel = max_parallel;
            spec
        };
        let first = cluster.deploy(&spec(false));
        cluster.settle();
        cluster.advance_time(2 * MINUTE);
        cluster.settle();
        let served = cluster.model.serving(&spec(false).name).is_some();
        let next = cluster.deploy(&spec(true));
        if fails {
            cluster.broken.push(next);
        }
        cluster.settle();
        cluster.advance_time(2 * MINUTE);
        cluster.settle();
        let summary = cluster.summary();
        let (old, new) = (format!("{first} serving 100%"), format!("{next} serving 100%"));
        proptest::prop_assert!(summary.is_empty() || summary.starts_with(&old) || summary.starts_with(&new), "{summary}");
        proptest::prop_assert!(!(fails && summary.starts_with(&new)));
        proptest::prop_assert!(!served || !summary.is_empty(), "a revision still serves");
    }
}
