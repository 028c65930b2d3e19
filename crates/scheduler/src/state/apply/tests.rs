//! Applies commands and compares the whole state and the reply.

use std::sync::Arc;

use mosec_types::topology::NodeHealth::{Down, Suspect, Up};
use mosec_types::topology::{Phase, Placement};
use mosec_types::{Incarnation, PipelineName, PipelineSpec};
use proptest::prelude::*;

use super::*;
use crate::fixtures::{
    deploy, failed, model, node, node_id, origin, pipeline, placement, register, rollout, set_phase, stage,
    up_node, with_canary,
};

use crate::state::limits::{MAX_FAILED, MAX_NODES, MAX_RETIRING};
use crate::state::model::revision_log::{MAX_RECORDS, Outcome, RevisionRecord};
use crate::state::{Format, Rollout, Step};

/// Applies `command` as entry 50, and compares the reply and the whole state, except the audit trail.
fn check(name: &str, before: &Model, command: Command, reply: Reply, edit: impl FnOnce(&mut Model)) {
    let mut expected = before.clone();
    edit(&mut expected);
    let mut after = before.clone();
    assert_eq!(apply(&mut after, 50, command.into()), reply, "{name}");
    // `audit.rs` tests the audit trail.
    after.audit = expected.audit.clone();
    assert_eq!(after, expected, "{name}");
}

fn check_ignored(name: &str, before: &Model, command: Command) {
    check(name, before, command, Reply::Unchanged, |_| {});
}

fn check_refused(name: &str, before: &Model, command: Command, refusal: Refusal) {
    check(name, before, command, Reply::Refused(refusal), |_| {});
}

/// Checks that the command causes a new version with these changes.
fn check_done(name: &str, before: &Model, command: Command, edit: impl FnOnce(&mut Model)) {
    check(name, before, command, Reply::Done { version: 50 }, |m| {
        m.version = 50;
        edit(m);
    });
}

fn check_registered(name: &str, before: &Model, node: Node) {
    check_done(name, before, register(node.clone()), |m| put_node(m, node));
}

/// Checks that `spec` starts as revision 50 and is recorded. `edit` makes the other changes.
fn check_deployed(name: &str, before: &Model, spec: &PipelineSpec, edit: impl FnOnce(&mut Model)) {
    let revision = Revision(50);
    let record = RevisionRecord {
        revision,
        spec: Arc::new(spec.clone()),
        origin: origin(),
        rollback_of: None,
        stage_nodes: Arc::default(),
        outcome: Outcome::Starting,
    };
    let reply = Reply::Deployed { revision };
    check(name, before, deploy(spec, 120_000), reply, |m| {
        m.version = 50;
        edit(m);
        put_rollout(m, rollout(50, spec, Phase::Starting, vec![]));
        let log = m.revision_logs.entry(spec.name.clone()).or_default();
        log.add_revision(record);
    });
}

fn put_node(model: &mut Model, node: Node) {
    model.nodes.insert(node.id.clone(), node);
}

fn put_rollout(model: &mut Model, rollout: Rollout) {
    model.rollouts.insert(rollout.deployment.revision, rollout);
}

fn name(text: &str) -> PipelineName {
    PipelineName::new(text).unwrap()
}

fn delete(pipeline: &str) -> Command {
    Command::Delete {
        pipeline: name(pipeline),
        origin: origin(),
    }
}

#[test]
fn nodes_register_and_change_health() {
    let before = model(7, [node("a", Suspect, &[]), up_node("b")], vec![]);
    let newer = Node {
        incarnation: Incarnation(2),
        ..node("a", Up, &[("gpu", "1")])
    };
    let older = Node {
        incarnation: Incarnation(0),
        ..up_node("b")
    };
    let mark = |node, incarnation, health| Command::MarkNode {
        node: node_id(node),
        incarnation: Incarnation(incarnation),
        health,
    };

    check_registered("a new node", &before, up_node("c"));
    check_registered("a restarted node", &before, newer);
    check_registered("a suspect node registers again", &before, up_node("a"));
    check(
        "an up node registers again",
        &before,
        register(up_node("b")),
        Reply::Done { version: 7 },
        |_| {},
    );
    let refusal = Refusal::StaleIncarnation {
        node: node_id("b"),
        offered: Incarnation(0),
        current: Incarnation(1),
    };
    check_refused("an older incarnation", &before, register(older), refusal);

    check_done("down", &before, mark("a", 1, Down), |m| {
        put_node(m, node("a", Down, &[]))
    });
    check_ignored("same health", &before, mark("b", 1, Up));
    check_ignored("another incarnation", &before, mark("b", 2, Down));
    check_ignored("unknown node", &before, mark("x", 1, Down));
}

#[test]
fn number_of_nodes_is_limited() {
    let nodes = (0..MAX_NODES).map(|index| up_node(&format!("n{index}")));
    let full = model(1, nodes, vec![]);
    check_refused(
        "too many",
        &full,
        register(up_node("more")),
        Refusal::TooManyNodes(MAX_NODES),
    );
    let known = Node {
        incarnation: Incarnation(2),
        ..up_node("n7")
    };
    check_registered("a known node", &full, known);
}

#[test]
fn deployment_replaces_a_starting_revision() {
    let p = pipeline("p", vec![stage("S", 2)]);
    let q = pipeline("q", vec![stage("S", 1)]);

    let before = model(
        7,
        [up_node("a")],
        vec![
            rollout(3, &p, Phase::Serving, vec![placement(0, 1, "a")]),
            rollout(5, &p, Phase::Starting, vec![placement(0, 1, "a")]),
            rollout(6, &q, Phase::Starting, vec![placement(0, 1, "a")]),
        ],
    );
    check_deployed("the next revision", &before, &p, |m| {
        let reason = "replaced by revision 50 before it was healthy";
        put_rollout(m, rollout(5, &p, failed(reason), vec![]));
    });

    let mut conflicting = pipeline("r", vec![stage("S", 1)]);
    conflicting.routes[0].path = "/q".into();
    let taken = Refusal::RouteTaken {
        path: "/q".into(),
        pipeline: name("q"),
    };
    check_refused(
        "a path of another pipeline",
        &before,
        deploy(&conflicting, 120_000),
        taken,
    );

    let with_failed_q = model(7, [], vec![rollout(6, &q, failed("x"), vec![])]);
    check_deployed(
        "a path of a failed revision",
        &with_failed_q,
        &conflicting,
        |_| {},
    );
}

#[test]
fn only_the_latest_failed_revisions_are_kept() {
    let p = pipeline("p", vec![stage("S", 1)]);
    let rollouts = (1..=5).map(|revision| rollout(revision, &p, failed("x"), vec![]));
    let before = model(7, [], rollouts.collect());
    check_deployed("deploy", &before, &p, |m| {
        m.rollouts.retain(|revision, _| revision.0 > 2);
    });
}

#[test]
fn rollback_deploys_an_earlier_specification() {
    let [old, bad, new] = [1, 2, 3].map(|replicas| pipeline("p", vec![stage("S", replicas)]));
    let mut state = Model::default();
    let mut run = |index, command: Command| apply(&mut state, index, command.into());

    let rollback = |to: Option<u64>| Command::Rollback {
        pipeline: name("p"),
        to: to.map(Revision),
        healthy_deadline_ms: 9,
        origin: origin(),
        skip_canary: false,
        is_limited: false,
    };

    let unknown = Refusal::UnknownPipeline(name("p"));
    assert_eq!(run(1, rollback(None)), Reply::Refused(unknown));
    run(2, deploy(&old, 1));
    run(3, set_phase(2, Phase::Serving));
    let nothing = Refusal::NoPreviousRevision(name("p"));
    assert_eq!(run(4, rollback(None)), Reply::Refused(nothing));
    run(5, deploy(&bad, 1));
    run(6, set_phase(5, failed("x")));
    run(7, deploy(&new, 1));
    run(8, set_phase(7, Phase::Serving));
    // The failed revision never served, so the rollback skips it.
    let revision = Revision(9);
    assert_eq!(run(9, rollback(None)), Reply::Deployed { revision });
    let already_active = |revision, outcome: &str| Refusal::AlreadyActive {
        pipeline: name("p"),
        revision: Revision(revision),
        outcome: outcome.into(),
    };
    assert_eq!(
        run(10, rollback(Some(9))),
        Reply::Refused(already_active(9, "starting"))
    );
    assert_eq!(
        run(11, rollback(Some(7))),
        Reply::Refused(already_active(7, "serving"))
    );
    let not_in_history = Refusal::NotInRevisionLog {
        pipeline: name("p"),
        revision: Revision(4),
        known: "2, 5, 7, 9".into(),
    };
    assert_eq!(run(12, rollback(Some(4))), Reply::Refused(not_in_history));
    run(13, set_phase(9, Phase::Serving));
    // A revision chosen by number may have failed, because the cause may be fixed by now.
    let revision = Revision(14);
    assert_eq!(run(14, rollback(Some(5))), Reply::Deployed { revision });
    run(15, set_phase(14, failed("y")));

    let rolled_back = &state.rollouts[&Revision(9)];
    assert_eq!(
        (&*rolled_back.deployment.spec, rolled_back.healthy_deadline_ms),
        (&old, 9)
    );
    let rows: Vec<_> = state.revision_logs[&name("p")]
        .records()
        .iter()
        .map(|r| (r.revision.0, r.rollback_of.map(|of| of.0), r.outcome.clone()))
        .collect();
    let by = |revision| Outcome::Replaced {
        by: Revision(revision),
    };
    let reason = |reason: &str| Outcome::Failed {
        reason: reason.into(),
    };
    assert_eq!(
        rows,
        [
            (2, None, by(7)),
            (5, None, reason("x")),
            (7, None, by(9)),
            (9, Some(2), Outcome::Serving),
            (14, Some(5), reason("y")),
        ]
    );
    apply(&mut state, 16, delete("p").into());
    assert!(state.revision_logs.is_empty());
}

#[test]
fn placements_require_the_expected_version() {
    let p = pipeline("p", vec![stage("S", 2)]);
    let old = vec![placement(0, 1, "a")];
    let before = model(
        7,
        [up_node("a")],
        vec![
            rollout(3, &p, Phase::Starting, old.clone()),
            rollout(4, &p, failed("x"), vec![]),
        ],
    );
    let place = |revision, places: &[Placement], based_on| Command::SetPlacement {
        revision: Revision(revision),
        places: places.iter().cloned().collect(),
        instead_of: None,
        based_on,
    };
    let new = [placement(0, 2, "a"), placement(0, 1, "a")];
    check_done("placed", &before, place(3, &new, 7), |m| {
        let sorted = vec![placement(0, 1, "a"), placement(0, 2, "a")];
        put_rollout(m, rollout(3, &p, Phase::Starting, sorted));
    });
    check_ignored("an old version", &before, place(3, &new, 6));
    check_ignored("same placements", &before, place(3, &old, 7));
    check_ignored("failed", &before, place(4, &new, 7));
    check_refused(
        "an unknown revision",
        &before,
        place(9, &new, 7),
        Refusal::UnknownRevision(Revision(9)),
    );
}

#[test]
fn starting_revision_serves_or_fails() {
    let p = pipeline("p", vec![stage("S", 1)]);
    let q = pipeline("q", vec![stage("S", 1)]);
    let at = vec![placement(0, 1, "a")];
    let before = model(
        7,
        [up_node("a")],
        vec![
            rollout(2, &q, Phase::Serving, at.clone()),
            rollout(3, &p, Phase::Serving, at.clone()),
            rollout(4, &p, failed("x"), vec![]),
            rollout(5, &p, Phase::Starting, at.clone()),
        ],
    );

    check_done("serves", &before, set_phase(5, Phase::Serving), |m| {
        put_rollout(m, rollout(3, &p, Phase::Retiring, at.clone()));
        put_rollout(m, rollout(5, &p, Phase::Serving, at.clone()));
    });
    check_done("failed", &before, set_phase(5, failed("Traceback")), |m| {
        put_rollout(m, rollout(5, &p, failed("Traceback"), vec![]));
    });
    check_ignored(
        "not an end of the rollout",
        &before,
        set_phase(5, Phase::Starting),
    );
    let serving = Refusal::RevisionNotRollingOut {
        revision: Revision(3),
        phase: "serving".into(),
    };
    check_refused("serves already", &before, set_phase(3, failed("x")), serving);
    let has_failed = Refusal::RevisionNotRollingOut {
        revision: Revision(4),
        phase: "failed".into(),
    };
    check_refused("has failed", &before, set_phase(4, Phase::Serving), has_failed);

    check_done("deleted", &before, delete("p"), |m| {
        m.rollouts.remove(&Revision(4));
        for revision in [3, 5] {
            let retiring = rollout(revision, &p, Phase::Retiring, at.clone());
            m.rollouts.insert(Revision(revision), retiring);
        }
    });
    let unknown = Refusal::UnknownPipeline(name("x"));
    check_refused("unknown", &before, delete("x"), unknown);
}

#[test]
fn long_failure_reasons_lose_their_start() {
    let p = pipeline("p", vec![stage("S", 1)]);
    let mut state = model(7, [], vec![rollout(5, &p, Phase::Starting, vec![])]);
    let reason = format!("{}ValueError: the cause", "x".repeat(100_000));
    apply(&mut state, 50, set_phase(5, failed(&reason)).into());
    let Phase::Failed { reason } = &state.rollouts[&Revision(5)].deployment.phase else {
        panic!("not failed")
    };
    assert!(reason.len() < 17_000 && reason.ends_with("ValueError: the cause"));
}

/// Applies a command as write number `seq` of a client.
fn write(state: &mut Model, index: u64, client: &str, seq: u64, command: Command) -> Reply {
    let client = client.into();
    let dedup = Some(Dedup { client, seq });
    apply(state, index, Proposal { command, dedup })
}

#[test]
fn repeated_write_changes_nothing_and_gets_the_same_reply() {
    let p = pipeline("p", vec![stage("S", 1)]);
    let deploy = || deploy(&p, 1);
    let mut state = Model::default();
    let first = write(&mut state, 10, "c", 4, deploy());
    assert_eq!(
        first,
        Reply::Deployed {
            revision: Revision(10)
        }
    );
    let once = state.clone();
    assert_eq!(write(&mut state, 11, "c", 4, deploy()), first);
    assert_eq!(state, once);
    let stale = Refusal::StaleWrite { seq: 3, last: 4 };
    assert_eq!(write(&mut state, 12, "c", 3, deploy()), Reply::Refused(stale));
    assert_eq!(state, once);
    let delete = delete("x");
    let refused = write(&mut state, 13, "c", 5, delete.clone());
    assert_eq!(
        write(&mut state, 14, "c", 5, delete),
        refused,
        "refusals are remembered, too"
    );
    assert_eq!(
        write(&mut state, 15, "d", 1, deploy()),
        Reply::Deployed {
            revision: Revision(15)
        }
    );
}

#[test]
fn clients_with_the_oldest_writes_are_removed() {
    let mut state = Model::default();
    for index in 0..MAX_CLIENTS as u64 + 10 {
        // Client 0 writes regularly, so it is kept.
        let client = if index % 100 == 0 { 0 } else { index };
        write(
            &mut state,
            index,
            &client.to_string(),
            index + 1,
            register(up_node("a")),
        );
    }
    assert_eq!(state.clients.len(), MAX_CLIENTS);
    write(&mut state, 5000, "late", 1, register(up_node("a")));
    assert_eq!(state.clients.len(), MAX_CLIENTS);
    assert!(
        state.clients.contains_key("0")
            && state.clients.contains_key("late")
            && !state.clients.contains_key("1")
    );
}

fn any_step() -> impl Strategy<Value = Step> {
    let phase = prop_oneof![
        Just(Phase::Starting),
        Just(Phase::Canary),
        Just(Phase::Rolling),
        Just(Phase::Serving),
    ];
    (phase, 0u32..120, 0u32..4, 0u32..4).prop_map(|(phase, weight, new, old)| Step {
        phase,
        weight,
        replicas: vec![new],
        predecessor: vec![old],
    })
}

fn any_command() -> impl Strategy<Value = Command> {
    let node = || "[ab]".prop_map(|name| node_id(&name));
    let revision = || (0u64..30).prop_map(Revision);
    let named = || proptest::option::of(revision());
    let phase = prop_oneof![Just(Phase::Serving), Just(failed("x")), Just(Phase::Starting)];
    let health = prop_oneof![Just(Up), Just(Suspect), Just(Down)];
    prop_oneof![
        (node(), 0u64..3).prop_map(|(id, incarnation)| register(Node {
            id,
            incarnation: Incarnation(incarnation),
            ..up_node("a")
        })),
        (node(), 0u64..3, health).prop_map(|(node, incarnation, health)| Command::MarkNode {
            node,
            incarnation: Incarnation(incarnation),
            health
        }),
        ("[pq]", named(), any::<bool>()).prop_map(|(pipeline, to, skip_canary)| {
            Command::Rollback {
                pipeline: name(&pipeline),
                to,
                healthy_deadline_ms: 1,
                origin: origin(),
                skip_canary,
                is_limited: false,
            }
        }),
        "[pq]".prop_map(|name| deploy(&pipeline(&name, vec![stage("S", 1)]), 1)),
        "[pq]".prop_map(|name| deploy(&with_canary(pipeline(&name, vec![stage("S", 3)])), 1)),
        ("[pq]", 0u32..5).prop_map(|(pipeline, wanted)| Command::Scale {
            pipeline: name(&pipeline),
            replicas: [("S".to_owned(), wanted)].into(),
            origin: origin(),
        }),
        ("[pq]", named(), 0u32..120).prop_map(|(pipeline, revision, weight)| Command::SetTraffic {
            pipeline: name(&pipeline),
            revision,
            weight,
            origin: origin(),
        }),
        ("[pq]", named()).prop_map(|(pipeline, revision)| Command::Promote {
            pipeline: name(&pipeline),
            revision,
            origin: origin(),
        }),
        ("[pq]", named()).prop_map(|(pipeline, revision)| Command::Abort {
            pipeline: name(&pipeline),
            revision,
            origin: origin(),
        }),
        (node(), any::<bool>()).prop_map(|(node, draining)| Command::DrainNode {
            node,
            draining,
            origin: origin(),
        }),
        node().prop_map(|node| Command::RemoveNode {
            node,
            origin: origin(),
        }),
        (node(), 0u64..3).prop_map(|(node, incarnation)| Command::ForgetNode {
            node,
            incarnation: Incarnation(incarnation),
        }),
        (node(), 0u64..3).prop_map(|(node, incarnation)| Command::MarkTemporary {
            node,
            incarnation: Incarnation(incarnation),
        }),
        (node(), 0u64..3, any::<bool>()).prop_map(|(node, incarnation, has_stopped)| Command::Leave {
            node,
            incarnation: Incarnation(incarnation),
            has_stopped,
        }),
        (revision(), 0u64..30, any_step()).prop_map(|(revision, based_on, step)| Command::Advance {
            revision,
            step,
            based_on,
        }),
        (revision(), 0u64..30, 0usize..3).prop_map(|(revision, based_on, count)| {
            let places = [placement(0, 1, "a"), placement(0, 2, "b")];
            Command::SetPlacement {
                revision,
                places: places.into_iter().take(count).collect(),
                instead_of: None,
                based_on,
            }
        }),
        (revision(), phase).prop_map(|(revision, phase)| Command::SetPhase { revision, phase }),
        "[pq]".prop_map(|pipeline| delete(&pipeline)),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(300))]

    /// Checks the invariants for random commands, and that commands and states survive serialization.
    #[test]
    fn random_commands_keep_the_invariants(
        commands in proptest::collection::vec(any_command(), 0..30),
        format in (1u8..3).prop_map(Format),
    ) {
        let mut state = Model { format, ..Model::default() };
        for (index, mut command) in (1u64..).zip(commands) {
            // Random numbers rarely match, so use an existing revision and the current version, as leaders
            // do.
            if let Command::SetPlacement { revision, based_on, .. } | Command::Advance { revision, based_on, .. } = &mut command
                && !state.rollouts.is_empty()
            {
                let at = revision.0 as usize % state.rollouts.len();
                *revision = *state.rollouts.keys().nth(at).unwrap();
                *based_on = state.version;
            }
            if let Command::SetPhase { revision, .. } = &mut command
                && let Some(newest) = state.rollouts.keys().last()
            {
                *revision = *newest;
            }
            let json = serde_json::to_string(&Proposal::from(command.clone())).unwrap();
            prop_assert_eq!(serde_json::from_str::<Proposal>(&json).unwrap(), Proposal::from(command.clone()));
            let before = state.clone();
            let reply = apply(&mut state, index, command.into());
            let is_change = matches!(reply, Reply::Deployed { .. }) || reply == Reply::Done { version: index };
            // These two fields are not part of the topology.
            let audited = Model { audit: state.audit.clone(), temporary_nodes: state.temporary_nodes.clone(), ..before.clone() };
            prop_assert_eq!(state != audited, is_change, "{:?}", reply);
            prop_assert!(state.temporary_nodes.iter().all(|node| state.nodes.contains_key(node)));
            prop_assert_eq!(state.version, if is_change { index } else { before.version });
            for pipeline in ["p", "q"] {
                let phases = state.revisions_of(&name(pipeline)).into_iter().map(|r| state.rollouts[&r].deployment.phase.clone());
                let phases: Vec<_> = phases.collect();
                prop_assert!(phases.iter().filter(|phase| **phase == Phase::Serving).count() <= 1);
                prop_assert!(phases.iter().filter(|phase| phase.is_rollout()).count() <= 1);
                let pipeline = &name(pipeline);
                let deployments = || state.rollouts_of(pipeline).map(|rollout| &rollout.deployment);
                if deployments().any(|deployment| deployment.phase == Phase::Serving) {
                    prop_assert_eq!(deployments().map(|deployment| deployment.weight).sum::<u32>(), 100);
                }
                prop_assert!(deployments().all(|deployment| deployment.phase != Phase::Retiring || !deployment.placements.is_empty()));
                prop_assert!(deployments().all(|deployment| deployment.phase.needs_replicas() || deployment.weight == 0));
                prop_assert!(state.rollouts_of(pipeline).all(|rollout| rollout.goal().iter().all(|&count| count >= 1)));
                let failures = phases.iter().filter(|phase| matches!(phase, Phase::Failed { .. })).count();
                prop_assert!(failures <= MAX_FAILED);
                prop_assert!(phases.iter().filter(|phase| **phase == Phase::Retiring).count() <= MAX_RETIRING);
                let running = |r: &Revision| state.rollouts[r].deployment.phase.needs_replicas();
                let expected: Vec<_> = state.revisions_of(pipeline).into_iter().filter(running).collect();
                let records = state.revision_logs.get(pipeline).map_or(&[][..], |history| history.records());
                let is_final = |outcome: &Outcome| matches!(outcome, Outcome::Failed { .. } | Outcome::Replaced { .. } | Outcome::Superseded { .. });
                let found: Vec<_> = records.iter().filter(|record| !is_final(&record.outcome)).map(|record| record.revision).collect();
                prop_assert_eq!(found, expected, "the history lists the running revisions");
                prop_assert!(records.len() <= MAX_RECORDS);
            }
        }
        let json = serde_json::to_string(&state).unwrap();
        prop_assert_eq!(serde_json::from_str::<Model>(&json).unwrap(), state);
    }
}
