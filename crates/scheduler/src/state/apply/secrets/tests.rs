use mosec_types::secret::Sealed;
use mosec_types::spec::SecretUse;
use mosec_types::topology::Phase;
use mosec_types::{Revision, StageIndex};

use super::*;
use crate::fixtures::{deploy, failed, origin, pipeline, placement, rollout, set_phase, stage};
use crate::state::{Command, Reply, apply};

fn name() -> SecretName {
    "hf".parse().unwrap()
}

fn scope(text: &str) -> Scope {
    text.parse().unwrap()
}

/// Returns a pipeline that uses the secret.
fn user(pipeline_name: &str) -> PipelineSpec {
    let mut spec = pipeline(pipeline_name, vec![stage("A", 1)]);
    let used = SecretUse {
        name: name(),
        as_file: false,
    };
    spec.stages[0].secrets.insert("TOKEN".into(), used);
    spec
}

fn change(data: &str, scope: ScopeChange, limit: Option<&str>) -> SecretChange {
    SecretChange {
        name: name(),
        value: Some(Sealed {
            key: "k".into(),
            data: data.into(),
        }),
        scope,
        limit: limit.map(self::scope),
    }
}

fn set_with(change: SecretChange) -> Command {
    Command::SetSecret {
        change: Box::new(change),
        origin: origin(),
    }
}

fn set_value(data: &str) -> Command {
    set_with(change(data, ScopeChange::Keep, None))
}

fn delete_as(limit: Option<&str>) -> Command {
    Command::DeleteSecret {
        name: name(),
        limit: limit.map(scope),
        origin: origin(),
    }
}

fn restart(is_limited: bool) -> Command {
    Command::Restart {
        pipeline: "p".parse().unwrap(),
        healthy_deadline_ms: 0,
        origin: origin(),
        is_limited,
        in_place: false,
    }
}

#[derive(Default)]
struct Log {
    model: Model,
    index: u64,
}

impl Log {
    fn apply(&mut self, command: Command) -> Reply {
        self.index += 1;
        apply(&mut self.model, self.index, command.into())
    }

    /// Applies a command that must succeed, and returns its index.
    #[track_caller]
    fn accept(&mut self, command: Command) -> u64 {
        let reply = self.apply(command);
        assert!(!matches!(reply, Reply::Refused(_)), "{reply:?}");
        self.index
    }

    #[track_caller]
    fn refuse(&mut self, command: Command, problem: SecretProblem) {
        let before = self.model.secrets.clone();
        assert_eq!(self.apply(command), Reply::Refused(problem.of(&name())));
        assert_eq!(self.model.secrets, before);
    }

    fn serve(&mut self, command: Command) -> u64 {
        let revision = self.accept(command);
        self.accept(set_phase(revision, Phase::Serving));
        revision
    }

    fn value_for(&self, revision: u64) -> &str {
        &self.model.secrets[&name()]
            .value_for(Revision(revision))
            .unwrap()
            .1
            .data
    }

    fn stored(&self) -> Vec<&str> {
        self.model.secrets[&name()]
            .values
            .values()
            .map(|value| value.data.as_str())
            .collect()
    }
}

#[test]
fn a_revision_keeps_its_value_until_its_last_replica_has_stopped() {
    let mut log = Log::default();
    log.refuse(deploy(&user("p"), 1), SecretProblem::Missing);
    log.accept(set_value("first"));
    let old = log.serve(deploy(&user("p"), 1));
    log.model
        .rollouts
        .get_mut(&Revision(old))
        .unwrap()
        .deployment
        .placements = vec![placement(0, 1, "a")];
    log.accept(set_value("unused"));
    log.accept(set_value("wrong"));
    let aborted = log.accept(restart(false));
    log.accept(set_value("second"));
    assert_eq!(
        [old, aborted].map(|revision| log.value_for(revision)),
        ["first", "wrong"]
    );
    log.accept(set_phase(aborted, failed("why")));
    assert_eq!(log.stored(), ["first", "second"]);
    let new = log.serve(restart(false));
    assert_eq!(
        [old, new].map(|revision| log.value_for(revision)),
        ["first", "second"]
    );
    log.accept(Command::SetPlacement {
        revision: Revision(old),
        places: std::iter::empty().collect(),
        instead_of: None,
        based_on: log.model.version,
    });
    assert_eq!(log.stored(), ["second"]);
}

#[test]
fn a_secret_in_use_stays_available() {
    let mut log = Log::default();
    log.accept(set_value("first"));
    log.serve(deploy(&user("p"), 1));
    log.serve(deploy(&user("q"), 1));
    log.refuse(
        delete_as(None),
        SecretProblem::InUse {
            pipelines: "p, q".into(),
        },
    );
    let narrow = change("second", ScopeChange::Set(scope("q")), None);
    log.refuse(
        set_with(narrow),
        SecretProblem::ScopeTooNarrow {
            pipelines: "p".into(),
        },
    );
    for name in ["p", "q"] {
        log.serve(deploy(&pipeline(name, vec![stage("A", 1)]), 1));
    }
    log.accept(delete_as(None));
    log.refuse(delete_as(None), SecretProblem::Unknown);
    let rollback = Command::Rollback {
        pipeline: "p".parse().unwrap(),
        to: None,
        healthy_deadline_ms: 1,
        origin: origin(),
        skip_canary: true,
        is_limited: false,
    };
    log.refuse(rollback.clone(), SecretProblem::Missing);
    log.accept(set_value("again"));
    let revision = log.accept(rollback);
    assert_eq!(log.value_for(revision), "again");
}

#[test]
fn a_limited_deployer_only_reaches_the_secrets_of_its_pipelines() {
    let mut log = Log::default();
    let limited = |scope| set_with(change("limited", scope, Some("p*")));
    let limit = scope("p*");
    log.accept(set_value("open"));
    log.serve(deploy(&user("p"), 1));
    log.refuse(restart(true), SecretProblem::NoScope("p".parse().unwrap()));
    // A revision without the secret could leave code for the one that has it.
    let without_secret = pipeline("p", vec![stage("A", 1)]);
    assert!(check_secrets(&log.model, &without_secret, true).is_err());
    assert!(check_secrets(&log.model, &without_secret, false).is_ok());
    for wider in [ScopeChange::Remove, ScopeChange::Set(scope("p,q"))] {
        log.accept(set_with(change("shared", wider.clone(), None)));
        for command in [limited(ScopeChange::Set(scope("p"))), delete_as(Some("p*"))] {
            log.refuse(command, SecretProblem::OutsideLimit { limit: limit.clone() });
        }
    }
    log.accept(restart(true));

    let mut log = Log::default();
    log.accept(limited(ScopeChange::Keep));
    log.accept(set_value("of an admin"));
    let (pipeline, own) = ("q".parse().unwrap(), limit.clone());
    log.refuse(
        deploy(&user("q"), 1),
        SecretProblem::OtherPipelines { pipeline, scope: own },
    );
    for wider in [ScopeChange::Remove, ScopeChange::Set(scope("p,q"))] {
        log.refuse(
            limited(wider),
            SecretProblem::ScopeTooWide { limit: limit.clone() },
        );
    }
    log.accept(delete_as(Some("p*")));
}

#[test]
fn an_adopted_revision_uses_the_first_value_and_is_not_taken_over() {
    let mut log = Log {
        index: 100,
        ..Log::default()
    };
    log.model
        .rollouts
        .insert(Revision(7), rollout(7, &user("p"), Phase::Serving, vec![]));
    let other = set_with(change("other", ScopeChange::Keep, Some("q")));
    log.refuse(
        other,
        SecretProblem::ScopeTooNarrow {
            pipelines: "p".into(),
        },
    );
    log.accept(set_value("first"));
    log.accept(set_value("second"));
    assert_eq!(log.value_for(7), "first");
}

#[test]
fn a_restart_keeps_the_scale_and_ends_no_rollout() {
    let mut log = Log::default();
    let (p, spec) = (
        "p".parse::<PipelineName>().unwrap(),
        pipeline("p", vec![stage("A", 1)]),
    );
    assert_eq!(
        log.apply(restart(false)),
        Reply::Refused(Refusal::UnknownPipeline(p.clone()))
    );
    let revision = Revision(log.accept(deploy(&spec, 1)));
    let busy = Refusal::RolloutInProgress {
        pipeline: p.clone(),
        revision,
    };
    assert_eq!(log.apply(restart(false)), Reply::Refused(busy));
    log.accept(set_phase(revision.0, failed("why")));
    assert_eq!(
        log.apply(restart(false)),
        Reply::Refused(Refusal::NotServing(p.clone()))
    );
    log.serve(deploy(&spec, 1));
    log.accept(Command::Scale {
        pipeline: p.clone(),
        replicas: [("A".into(), 3)].into(),
        origin: origin(),
    });
    let revision = log.serve(restart(false));
    let serving = &log.model.serving(&p).unwrap().deployment;
    assert_eq!(
        (serving.revision.0, serving.replica_count(StageIndex(0))),
        (revision, 3)
    );
}

#[test]
fn the_number_of_secrets_is_limited() {
    let mut log = Log::default();
    let numbered = |number: usize| {
        let name = format!("s{number}").parse().unwrap();
        set_with(SecretChange {
            name,
            ..change("v", ScopeChange::Keep, None)
        })
    };
    for number in 0..MAX_SECRETS {
        log.accept(numbered(number));
    }
    log.refuse(set_value("one more"), SecretProblem::TooMany);
    log.accept(numbered(0));
}
