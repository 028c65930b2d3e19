//! Runs the files in `scenarios/`. Requests arrive 100 times in a second, and go to the least recently used replica with the
//! best access. Failures follow a fixed, irregular pattern.
//!
//! - `stage replicas=N [nodes=N]` creates a stage whose replicas have each served some requests in 5 ms.
//! - `replica id=N [fails=PERCENT] [status=N] [time=TIME]` changes a replica.
//! - `inputs bad=PERCENT` sets the share of requests that fail on any replica.
//! - `send requests=N` sends requests, and shows what each replica has got, and its state. `show` sends none.
//! - `repeat job=N replica=N [likely-bad]` offers the repeat of a job to a replica, even if that is closed.

use super::*;
use crate::scenario::{self, Arguments, Scenario};

const INTERVAL: Duration = Duration::from_millis(10);

struct StageScenario {
    stage: Stage,
    /// The percentage of good requests that each replica fails.
    fails: [u32; 4],
    /// The status of these failures.
    statuses: [u16; 4],
    bad_inputs: u32,
    draws: u32,
    /// The number of requests when each replica got its last one.
    last_use: [u32; 4],
    requests: u32,
}

/// A replica, and the result of its last review.
#[derive(Clone, Copy)]
struct Reviewed {
    node: usize,
    id: ReplicaId,
    access: Access,
    diagnosis: Diagnosis,
}

impl Default for StageScenario {
    fn default() -> Self {
        Self::new(1, 1)
    }
}

impl Scenario for StageScenario {
    fn run(&mut self, name: &str, arguments: &mut Arguments) -> Vec<String> {
        match name {
            "stage" => {
                let nodes = arguments.optional("nodes").unwrap_or(1);
                *self = Self::new(arguments.required("replicas"), nodes);
            }
            "replica" => {
                let id: usize = arguments.required("id");
                self.fails[id] = arguments.optional("fails").unwrap_or(self.fails[id]);
                self.statuses[id] = arguments.optional("status").unwrap_or(self.statuses[id]);
                self.stage.times[id] = arguments.duration("time").unwrap_or(self.stage.times[id]);
            }
            "inputs" => self.bad_inputs = arguments.required("bad"),
            "send" => return self.send(arguments.required("requests")),
            "show" => return self.send(0),
            "repeat" => return vec![self.repeat(arguments)],
            _ => panic!("unknown command `{name}`"),
        }
        Vec::new()
    }
}

impl StageScenario {
    fn new(replicas: usize, nodes: usize) -> Self {
        let mut stage = Stage::unused(0, replicas, replicas / nodes);
        for (index, node) in stage.nodes.iter_mut().enumerate() {
            node.heartbeat = stage.now + SECOND * index as u32 / nodes as u32;
        }
        let mut scenario = Self {
            stage,
            fails: [0; 4],
            statuses: [500; 4],
            bad_inputs: 0,
            draws: 0,
            last_use: [0; 4],
            requests: 0,
        };
        scenario.send(300);
        scenario
    }

    /// Returns true in this percentage of the calls.
    fn draw(&mut self, percent: u32) -> bool {
        self.draws += 1;
        mosec_types::AffinityKey::of(&self.draws.to_le_bytes()).0.get() % 100 < percent
    }

    fn review(&mut self) -> Vec<Reviewed> {
        let mut all = Vec::new();
        for (index, node) in self.stage.nodes.iter_mut().enumerate() {
            let reviews = node.outliers.review(&node.ready, self.stage.now);
            all.extend(node.ready.iter().zip(reviews).map(|(&(id, _), review)| Reviewed {
                node: index,
                id,
                access: review.access,
                diagnosis: review.diagnosis,
            }));
        }
        all
    }

    /// Runs a request on a replica, and returns whether it has failed.
    fn run_request(&mut self, replica: Reviewed, failure: ResultKind) -> bool {
        let index = replica.id.0 as usize;
        let is_bad = self.draw(self.bad_inputs);
        let has_failed = self.draw(self.fails[index]) || is_bad;
        let attempt = Attempt {
            result_kind: if has_failed { failure } else { ResultKind::Success },
            access: replica.access,
            time: self.stage.times[index],
            affinity: None,
        };
        let outliers = &mut self.stage.nodes[replica.node].outliers;
        outliers.record(replica.id, attempt, self.stage.now);
        self.requests += 1;
        self.last_use[index] = self.requests;
        self.stage.now += INTERVAL;
        for node in 0..self.stage.nodes.len() {
            self.stage.send_heartbeat(node);
        }
        has_failed
    }

    fn send(&mut self, requests: u32) -> Vec<String> {
        let mut served = [0; 4];
        let mut failed = [0; 4];
        for _ in 0..requests {
            let replicas = self.review().into_iter();
            let replica = replicas.min_by_key(|it| (it.access, self.last_use[it.id.0 as usize]));
            let replica = replica.unwrap();
            assert_ne!(replica.access, Access::Closed, "all replicas are closed");
            served[replica.id.0 as usize] += 1;
            let failure = match self.statuses[replica.id.0 as usize] {
                429 => ResultKind::Refusal,
                status => ResultKind::Failure(FailureKind::Status(status)),
            };
            if self.run_request(replica, failure) {
                failed[replica.id.0 as usize] += 1;
            }
        }
        let mut output = Vec::new();
        for (index, replica) in self.review().into_iter().enumerate() {
            let state = self.describe(replica).join(", ");
            output.push(format!(
                "replica {index}: {} requests, {} failed; {state}",
                served[index], failed[index]
            ));
        }
        output
    }

    fn repeat(&mut self, arguments: &mut Arguments) -> String {
        let replica = self.review()[arguments.required::<usize>("replica")];
        let repeat = Repeat {
            job: RequestId(arguments.required("job")),
            is_likely_bad: arguments.flag("likely-bad"),
        };
        let outliers = &mut self.stage.nodes[replica.node].outliers;
        if outliers.divert_repeat(replica.id, repeat, self.stage.now) {
            "the replica closes for a moment".into()
        } else if self.run_request(replica, ResultKind::FailedRepeat(repeat.job)) {
            "the replica runs it, and fails".into()
        } else {
            "the replica runs it, and succeeds".into()
        }
    }

    fn describe(&self, replica: Reviewed) -> Vec<String> {
        let health = &self.stage.nodes[replica.node].outliers.replicas[&replica.id];
        let access = match replica.access {
            Access::Trial => "waits for a trial",
            Access::Full => "open",
            Access::LastChoice => "last choice",
            Access::Closed => "rests",
        };
        let mut words = vec![access.to_owned()];
        if health.quarantine.is_some() {
            words.push("in quarantine".into());
        }
        if health.flakiness.probation.is_some() {
            words.push("on probation".into());
        }
        if replica.diagnosis.flaky.is_some() {
            words.push("flaky".into());
        }
        match replica.diagnosis.ejection {
            Some(Ejection { restarts: 0, .. }) => words.push("ejected".into()),
            Some(Ejection { restarts, .. }) => words.push(format!("ejected, restarts: {restarts}")),
            None => {}
        }
        words
    }
}

#[test]
fn scenarios_have_their_expected_output() {
    scenario::run_files::<StageScenario>("src/outliers/scenarios");
}
