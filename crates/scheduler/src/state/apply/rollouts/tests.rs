//! Tests of rollouts in the replicated state.

use mosec_types::StageSpec;

use super::*;
use crate::fixtures::{failed, origin, pipeline, promote, set_phase, stage, with_canary};
use crate::state::format::{FIRST, SECOND};
use crate::state::{Command, Outcome, Reply, apply};

fn name() -> PipelineName {
    PipelineName::new("p").unwrap()
}

fn deploy(spec: &PipelineSpec) -> Command {
    crate::fixtures::deploy(spec, 1)
}

fn set_serving(revision: u64) -> Command {
    set_phase(revision, Phase::Serving)
}

fn scale(count: u32) -> Command {
    scale_stages(&[("A", count)])
}

fn scale_stages(counts: &[(&str, u32)]) -> Command {
    let replicas = counts.iter().map(|&(stage, count)| (stage.to_owned(), count));
    Command::Scale {
        pipeline: name(),
        replicas: replicas.collect(),
        origin: origin(),
    }
}

fn rollback(skip_canary: bool) -> Command {
    Command::Rollback {
        pipeline: name(),
        to: None,
        healthy_deadline_ms: 1,
        origin: origin(),
        skip_canary,
        is_limited: false,
    }
}

/// The state after some commands, logged from index 1.
#[derive(Clone, Default)]
struct State {
    model: Model,
    index: u64,
}

impl State {
    fn with_commands(commands: impl IntoIterator<Item = Command>) -> Self {
        let mut state = Self::default();
        for command in commands {
            let reply = state.apply_command(command);
            assert!(
                !matches!(reply, Reply::Refused(_) | Reply::Unchanged),
                "{reply:?}"
            );
        }
        state
    }

    fn apply_command(&mut self, command: Command) -> Reply {
        self.index += 1;
        apply(&mut self.model, self.index, command.into())
    }

    fn refusal_of(&mut self, command: Command) -> String {
        match self.apply_command(command) {
            Reply::Refused(refusal) => refusal.to_string(),
            other => panic!("{other:?}"),
        }
    }

    fn advance(&mut self, revision: u64, phase: Phase, weight: u32, counts: [u32; 2]) -> Reply {
        let [new, old] = counts;
        let step = Step {
            phase,
            weight,
            replicas: vec![new],
            predecessor: vec![old],
        };
        let based_on = self.model.version;
        self.apply_command(Command::Advance {
            revision: Revision(revision),
            step,
            based_on,
        })
    }

    /// Returns the phase, replicas of the first stage and weight of each revision.
    fn rows(&self) -> Vec<(u64, &'static str, u32, u32)> {
        let row = |(revision, rollout): (&Revision, &Rollout)| {
            let deployment = &rollout.deployment;
            let phase = deployment.phase.name();
            (
                revision.0,
                phase,
                deployment.replica_count(StageIndex(0)),
                deployment.weight,
            )
        };
        self.model.rollouts.iter().map(row).collect()
    }
}

#[test]
fn first_step_is_limited_by_the_canary_or_max_parallel() {
    let plain = pipeline("p", vec![stage("A", 4)]);
    let mut rolling = plain.clone();
    rolling.rollout.max_parallel = 2;
    let cases = [(&plain, 4), (&rolling, 2), (&with_canary(plain.clone()), 1)];
    for (spec, replicas) in cases {
        let first = State::with_commands([deploy(spec)]);
        assert_eq!(first.rows(), [(1, "starting", 4, 0)], "no revision to replace");
        let state = State::with_commands([deploy(&plain), set_serving(1), deploy(spec)]);
        assert_eq!(
            state.rows(),
            [(1, "serving", 4, 100), (3, "starting", replicas, 0)]
        );
    }
}

#[test]
fn steps_move_replicas_and_requests() {
    let spec = with_canary(pipeline("p", vec![stage("A", 4)]));
    let mut state = State::with_commands([deploy(&spec), set_serving(1), deploy(&spec)]);
    state.advance(3, Phase::Canary, 10, [1, 4]);
    assert_eq!(state.rows(), [(1, "serving", 4, 90), (3, "canary", 1, 10)]);
    let traffic = |weight| Command::SetTraffic {
        pipeline: name(),
        revision: None,
        weight,
        origin: origin(),
    };
    state.apply_command(traffic(30));
    assert_eq!(state.rows(), [(1, "serving", 4, 70), (3, "canary", 1, 30)]);
    state.apply_command(promote());
    assert!(state.model.rollouts[&Revision(3)].promoted);
    assert_eq!(
        state.refusal_of(traffic(5)),
        "cannot set the traffic of revision 3 of pipeline p: it is not a canary or is already promoted (phase: canary)"
    );
    state.advance(3, Phase::Rolling, 50, [2, 2]);
    assert_eq!(state.rows(), [(1, "serving", 2, 50), (3, "rolling", 2, 50)]);
    // A step based on an older version has no effect.
    let step = Step {
        phase: Phase::Rolling,
        weight: 75,
        replicas: vec![3],
        predecessor: vec![1],
    };
    let late = Command::Advance {
        revision: Revision(3),
        step,
        based_on: 2,
    };
    assert_eq!(state.apply_command(late), Reply::Unchanged);
    state.apply_command(set_serving(3));
    assert_eq!(state.rows(), [(3, "serving", 4, 100)]);
}

#[test]
fn unsuccessful_rollout_restores_the_serving_revision() {
    let spec = pipeline("p", vec![stage("A", 4)]);
    let abort = Command::Abort {
        pipeline: name(),
        revision: None,
        origin: origin(),
    };
    let fail = set_phase(3, failed("x"));
    for (command, reason) in [
        (abort.clone(), "aborted by someone"),
        (fail, "x"),
        (deploy(&spec), "replaced by revision 5 before it was healthy"),
    ] {
        let mut state = State::with_commands([deploy(&spec), set_serving(1), deploy(&spec)]);
        state.advance(3, Phase::Rolling, 50, [2, 2]);
        state.apply_command(command);
        assert_eq!(state.rows()[..2], [(1, "serving", 4, 100), (3, "failed", 2, 0)]);
        assert_eq!(
            state.model.rollouts[&Revision(3)].deployment.phase,
            failed(reason)
        );
    }
    let mut state = State::with_commands([deploy(&spec), set_serving(1)]);
    assert_eq!(state.refusal_of(abort), "pipeline p has no rollout in progress");
}

/// A user looks at revision 3, and another user deploys revision 5 before the first one decides.
#[test]
fn commands_for_an_earlier_revision_do_not_affect_the_current_rollout() {
    let spec = with_canary(pipeline("p", vec![stage("A", 4)]));
    let (pipeline, revision, origin) = (name(), Some(Revision(3)), origin());
    let decisions = [
        Command::Promote {
            pipeline: pipeline.clone(),
            revision,
            origin: origin.clone(),
        },
        Command::SetTraffic {
            pipeline: pipeline.clone(),
            revision,
            weight: 50,
            origin: origin.clone(),
        },
        Command::Abort {
            pipeline,
            revision,
            origin,
        },
    ];
    let mut state = State::with_commands([deploy(&spec), set_serving(1), deploy(&spec)]);
    state.advance(3, Phase::Canary, 10, [1, 4]);
    let mut newer = state.clone();
    newer.apply_command(deploy(&spec));
    newer.advance(5, Phase::Canary, 10, [1, 4]);
    for decision in decisions {
        assert_eq!(decision.format(), SECOND);
        assert_eq!(decision.clone().adapted_to(FIRST).format(), FIRST);
        let before = newer.rows();
        assert_eq!(
            newer.refusal_of(decision.clone()),
            "revision 3 of pipeline p is not rolling out: revision 5 is"
        );
        assert_eq!(newer.rows(), before);
        let mut current = state.clone();
        assert!(matches!(current.apply_command(decision), Reply::Done { .. }));
    }
}

#[test]
fn immediate_rollback_skips_the_canary() {
    let mut spec = with_canary(pipeline("p", vec![stage("A", 4)]));
    spec.rollout.max_parallel = 2;
    let served = || [deploy(&spec), set_serving(1), deploy(&spec), set_serving(3)];
    // Earlier builds do not set `skip_canary`, so their rollbacks start with a canary.
    let mut state = State::with_commands(served());
    state.apply_command(rollback(false));
    assert_eq!(state.rows(), [(3, "serving", 4, 100), (5, "starting", 1, 0)]);
    assert!(!state.model.rollouts[&Revision(5)].promoted);

    let mut state = State::with_commands(served());
    state.apply_command(rollback(true));
    assert_eq!(state.rows(), [(3, "serving", 4, 100), (5, "starting", 2, 0)]);
    assert!(state.model.rollouts[&Revision(5)].promoted);
    assert_eq!(
        state.refusal_of(promote()),
        "cannot promote revision 5 of pipeline p: it is not a canary or is already promoted (phase: starting)"
    );
    assert_eq!(state.advance(5, Phase::Canary, 10, [2, 4]), Reply::Unchanged);
    state.advance(5, Phase::Rolling, 50, [4, 2]);
    assert_eq!(state.rows(), [(3, "serving", 2, 50), (5, "rolling", 4, 50)]);
}

#[test]
fn rollback_ends_the_current_canary() {
    let spec = with_canary(pipeline("p", vec![stage("A", 4)]));
    let served = [
        deploy(&spec),
        set_serving(1),
        deploy(&spec),
        set_serving(3),
        deploy(&spec),
    ];
    let mut state = State::with_commands(served);
    state.advance(5, Phase::Canary, 10, [1, 4]);
    assert_eq!(state.rows(), [(3, "serving", 4, 90), (5, "canary", 1, 10)]);
    state.apply_command(rollback(true));
    // The canary receives no more requests. The serving revision receives all of them until the rollback
    // replaces it.
    let expected = [(3, "serving", 4, 100), (5, "failed", 1, 0), (7, "starting", 4, 0)];
    assert_eq!(state.rows(), expected);
    let history = &state.model.revision_logs[&name()];
    let record = history.find(Revision(7)).unwrap();
    assert_eq!(
        record.rollback_of,
        Some(Revision(1)),
        "the revision before the serving one"
    );
}

#[test]
fn replaced_rollout_is_superseded() {
    let spec = with_canary(pipeline("p", vec![stage("A", 4)]));
    let state_with_format = |format| {
        let mut state = State::with_commands([deploy(&spec), set_serving(1), deploy(&spec)]);
        state.model.format = format;
        state.advance(3, Phase::Canary, 10, [1, 4]);
        state.apply_command(deploy(&spec));
        let expected = [(1, "serving", 4, 100), (3, "failed", 1, 0), (5, "starting", 1, 0)];
        assert_eq!(state.rows(), expected);
        state
    };
    let outcome = |state: &State, revision| {
        let record = state.model.revision_logs[&name()].find(Revision(revision));
        record.unwrap().outcome.clone()
    };
    let mut state = state_with_format(SECOND);
    assert_eq!(outcome(&state, 3), Outcome::Superseded { by: Revision(5) });
    let failed = failed("superseded by revision 5 before it served");
    assert_eq!(state.model.rollouts[&Revision(3)].deployment.phase, failed);
    // A superseded revision never served, so a rollback only uses it if the user chooses its number.
    let refusal = state.refusal_of(rollback(true));
    assert_eq!(
        refusal,
        "pipeline p has no earlier revision that served: choose a revision by number"
    );
    let named = Command::Rollback {
        pipeline: name(),
        to: Some(Revision(3)),
        healthy_deadline_ms: 1,
        origin: origin(),
        skip_canary: true,
        is_limited: false,
    };
    assert!(matches!(state.apply_command(named), Reply::Deployed { .. }));

    // In the first format, the revision is recorded as failed.
    let state = state_with_format(FIRST);
    let reason = "replaced by revision 5 before it was healthy".into();
    assert_eq!(outcome(&state, 3), Outcome::Failed { reason });
}

#[test]
fn rollbacks_keep_the_scale_and_deployments_reset_it() {
    let spec = pipeline("p", vec![stage("A", 2), stage("B", 1)]);
    let mut state = State::with_commands([
        deploy(&spec),
        set_serving(1),
        deploy(&spec),
        set_serving(3),
        scale(6),
    ]);
    assert_eq!(state.rows(), [(3, "serving", 6, 100)]);
    assert_eq!(
        state.apply_command(scale(6)),
        Reply::Done { version: 5 },
        "no change"
    );
    state.apply_command(rollback(false));
    assert_eq!(state.rows()[1], (7, "starting", 6, 0));
    state.apply_command(set_serving(7));
    assert_eq!(state.model.rollouts[&Revision(7)].goal(), [6, 1]);
    state.apply_command(deploy(&spec));
    state.apply_command(set_serving(9));
    assert_eq!(state.rows(), [(9, "serving", 2, 100)]);
}

#[test]
fn scaling_during_a_rollout_changes_both_revisions() {
    let spec = pipeline("p", vec![stage("A", 2)]);
    let mut state = State::with_commands([deploy(&spec), set_serving(1), deploy(&spec)]);
    state.advance(3, Phase::Rolling, 50, [1, 1]);
    state.apply_command(scale(5));
    assert_eq!(state.rows(), [(1, "serving", 1, 50), (3, "rolling", 1, 50)]);
    for revision in [1, 3] {
        assert_eq!(state.model.rollouts[&Revision(revision)].goal(), [5]);
    }
}

#[test]
fn invalid_scale_is_rejected() {
    let env = |text: &str| [("X".to_owned(), text.to_owned())].into();
    let various = StageSpec {
        env: vec![env("1"), env("2")],
        ..stage("A", 2)
    };
    let mut state = State::with_commands([deploy(&pipeline("p", vec![various, stage("B", 1)]))]);
    assert_eq!(
        state.refusal_of(scale(3)),
        "stage A has 2 sets of environment variables, too few for 3 replicas: add sets to env"
    );
    let unknown = scale_stages(&[("B", 2), ("C", 2)]);
    let before = state.model.clone();
    assert_eq!(
        state.refusal_of(unknown),
        "pipeline p has no stage C: choose one of A, B"
    );
    assert_eq!(
        state.model.rollouts, before.rollouts,
        "a rejected command changes no stage"
    );
    let many = scale_stages(&[("B", 4096)]);
    assert_eq!(
        state.refusal_of(many),
        "expected at most 4096 replicas in total, found 4098"
    );
    assert!(matches!(state.apply_command(scale(1)), Reply::Done { .. }));
}
