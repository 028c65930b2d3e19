use std::time::Duration;

use mosec_types::topology::Phase;
use mosec_types::{Incarnation, Revision};

use super::*;
use crate::fixtures::{
    group, model, new_leases, node_id, node_with_gpus, pipeline, rollout, stage_on_nodes, worker,
};
use crate::state::{Formats, apply};

/// One replica with rank 0 on node a, and rank 1 on node b.
struct Cluster {
    model: Model,
    leases: Leases,
    now: Instant,
}

impl Cluster {
    fn new() -> Self {
        let spec = pipeline("p", vec![stage_on_nodes(1, 2)]);
        let serving = rollout(1, &spec, Phase::Serving, group(1, &["a", "b"], None));
        let mut model = model(7, ["a", "b"].map(|name| node_with_gpus(name, 1)), vec![serving]);
        model.format = Formats::BUILD.max;
        let now = Instant::now();
        let leases = new_leases(&model, now);
        Self { model, leases, now }
    }

    fn serving() -> (Self, RunId) {
        let mut cluster = Self::new();
        let run = cluster.start();
        cluster.report("a", WorkerState::Ready, running(0, run));
        cluster.report("b", WorkerState::Ready, running(1, run));
        (cluster, run)
    }

    fn start(&mut self) -> RunId {
        self.report("a", WorkerState::Starting, Some(RankState::Waiting));
        self.report("b", WorkerState::Starting, Some(RankState::Waiting))
            .unwrap()
            .id
    }

    /// Records a heartbeat, applies the changes that follow, and returns the run.
    fn report(&mut self, node: &str, state: WorkerState, rank: Option<RankState>) -> Option<GroupRun> {
        let workers = vec![WorkerStatus {
            rank,
            ..worker(1, 0, 1, state)
        }];
        let node = self.model.nodes.get(&node_id(node));
        self.leases
            .renew(node, Incarnation(1), workers, self.now)
            .unwrap();
        while let Some(command) = next_change(&self.model, &self.leases, self.now) {
            let version = self.model.version + 1;
            assert!(version < 100, "the changes never end");
            apply(&mut self.model, version, command.into());
        }
        let placements = &self.model.rollouts[&Revision(1)].deployment.placements;
        assert_eq!((placements.len(), placements[0].run()), (2, placements[1].run()));
        placements[0].run()
    }

    fn ready_count(&self) -> u32 {
        let rollout = &self.model.rollouts[&Revision(1)];
        view_of(&self.model, &self.leases, rollout, self.now).ready_counts()[0]
    }
}

fn running(number: u32, run: RunId) -> Option<RankState> {
    Some(RankState::Running { number, run })
}

#[test]
fn no_rank_starts_until_all_have_their_files() {
    let mut cluster = Cluster::new();
    assert_eq!(
        cluster.report("a", WorkerState::Starting, Some(RankState::Waiting)),
        None
    );
    assert_eq!(cluster.report("b", WorkerState::Starting, None), None);
    let run = cluster.report("b", WorkerState::Starting, Some(RankState::Waiting));
    assert_eq!(run.unwrap().phase, RunPhase::Starting);
}

#[test]
fn the_end_of_any_rank_leads_to_a_new_run_with_another_port() {
    for node in ["a", "b"] {
        let (mut cluster, first) = Cluster::serving();
        assert_eq!(cluster.report(node, WorkerState::BackOff, None), None);
        assert_eq!(cluster.ready_count(), 0);
        assert_ne!(cluster.start().port, first.port);
    }
}

#[test]
fn a_silent_node_and_a_new_leader_end_no_run() {
    let (mut cluster, id) = Cluster::serving();
    assert_eq!(cluster.ready_count(), 1);
    let phase = RunPhase::Serving;
    cluster.now += Duration::from_secs(10);
    assert_eq!(
        cluster.report("a", WorkerState::Ready, running(0, id)),
        Some(GroupRun { id, phase })
    );
    assert_eq!(cluster.ready_count(), 0);
    cluster.leases = new_leases(&cluster.model, cluster.now);
    assert_eq!(
        cluster.report("a", WorkerState::Ready, running(0, id)),
        Some(GroupRun { id, phase })
    );
}

#[test]
fn a_draining_rank_stops_after_rank_0() {
    let (mut cluster, run) = Cluster::serving();
    let finished = |cluster: &Cluster| finished_runs(&cluster.model, &cluster.leases, &node_id("b"));
    let stopping = cluster.report("b", WorkerState::Draining, running(1, run));
    assert_eq!(stopping.unwrap().phase, RunPhase::Stopping);
    assert_eq!(finished(&cluster), [].into());

    cluster.leases = new_leases(&cluster.model, cluster.now);
    cluster.report("b", WorkerState::Draining, running(1, run));
    assert_eq!(finished(&cluster), [].into(), "node a has not reported yet");
    cluster.report("a", WorkerState::Starting, None);
    assert_eq!(finished(&cluster), [run].into());
}
