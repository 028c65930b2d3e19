use mosec_types::spec::PythonSource;
use mosec_types::{
    Incarnation, NodeId, PipelineName, PipelineSpec, ReplicaId, Revision, StageIndex, StageKey, StageSpec,
    WorkerUsage,
};

use super::*;

fn spec(name: &str) -> PipelineSpec {
    let stage = |name: &str, replicas| StageSpec {
        replicas,
        ..StageSpec::new(name, "server", "Stage")
    };
    let source = PythonSource {
        dir: "/srv".into(),
        ..Default::default()
    };
    let stages = vec![stage("decode", 1), stage("find", 2)];
    let mut spec = PipelineSpec::new(PipelineName::new(name).unwrap(), source, stages);
    spec.routes[0].path = format!("/{name}");
    spec
}

fn placement(stage: u16, replica: u32, node: &str) -> Placement {
    Placement {
        stage: StageIndex(stage),
        replica: ReplicaId(replica),
        node: NodeId::new(node).unwrap(),
        gpus: Vec::new(),
        rank: None,
    }
}

fn worker(revision: u64, stage: u16, replica: u32, state: WorkerState) -> WorkerStatus {
    WorkerStatus {
        stage: StageKey {
            revision: Revision(revision),
            stage: StageIndex(stage),
        },
        replica: ReplicaId(replica),
        state,
        pid: Some(4000 + replica),
        restarts: 0,
        failed_starts: 0,
        failing: None,
        flaky: false,
        warnings: Vec::new(),
        unused_gpus: Vec::new(),
        last_error: None,
        usage: None,
        start: None,
        rank: None,
    }
}

fn node(id: &str, health: NodeHealth, workers: &[WorkerStatus]) -> proto::NodeStatus {
    let node = Node {
        id: NodeId::new(id).unwrap(),
        incarnation: Incarnation(17),
        address: "127.0.0.1:7443".into(),
        health,
        labels: BTreeMap::from([("gpu".into(), "h200".into())]),
        draining: false,
        capacity: Default::default(),
        build: Some("0.1.0".into()),
    };
    let last_contact_ms = (health == NodeHealth::Up).then_some(420);
    proto::NodeStatus {
        node: Some((&node).into()),
        last_contact_ms,
        workers: workers.iter().map(Into::into).collect(),
        ..Default::default()
    }
}

fn deployment(
    name: &str,
    revision: u64,
    phase: Phase,
    placements: Vec<Placement>,
) -> proto::DeploymentStatus {
    let deployment = Deployment::new(
        Revision(revision),
        std::sync::Arc::new(spec(name)),
        phase,
        placements,
    );
    proto::DeploymentStatus {
        deployment: Some((&deployment).into()),
        unplaced: Vec::new(),
        ..Default::default()
    }
}

const TRACEBACK: &str =
    "Traceback (most recent call last):\n  File \"server.py\", line 3\nValueError: no model\n";

/// Status of a cluster with two nodes and two revisions. One node is suspect. One revision has failed, and the other
/// has a worker that cannot start.
pub(crate) fn response() -> proto::StatusResponse {
    let mut broken = worker(9, 1, 1, WorkerState::BackOff);
    (broken.failed_starts, broken.restarts, broken.pid) = (2, 2, None);
    broken.last_error = Some(TRACEBACK.into());
    let mut busy = worker(9, 0, 1, WorkerState::Ready);
    busy.usage = Some(WorkerUsage {
        memory_bytes: 3 << 29,
        cpu_percent: 152,
    });
    let failed = Phase::Failed {
        reason: format!("stage find replica 1 on node a failed to start:\n{TRACEBACK}"),
    };
    let mut starting = deployment(
        "ocr",
        9,
        Phase::Starting,
        vec![placement(1, 2, "b"), placement(1, 1, "a"), placement(0, 1, "a")],
    );
    starting
        .unplaced
        .push("stage find replica 3 cannot be placed: b is suspect".into());
    proto::StatusResponse {
        nodes: vec![
            node("a", NodeHealth::Up, &[busy, broken]),
            node("b", NodeHealth::Suspect, &[worker(9, 1, 2, WorkerState::Ready)]),
        ],
        deployments: vec![starting, deployment("asr", 5, failed, vec![])],
        members: vec![
            proto::MemberStatus {
                id: 1,
                address: "127.0.0.1:7400".into(),
                matched: Some(12),
                last_contact_ms: None,
                is_unreachable: false,
            },
            proto::MemberStatus {
                id: 2,
                address: "127.0.0.1:7401".into(),
                matched: None,
                last_contact_ms: Some(5230),
                is_unreachable: true,
            },
        ],
        leader: 1,
        term: 3,
        version: 12,
        history: 0x2b,
        former: Vec::new(),
        features: Vec::new(),
        cluster_id: "test".into(),
        lists_all_gateways: Some(true),
        hosts: Vec::new(),
        expiries: Vec::new(),
        clock_unix_ms: None,
        gateways: vec![
            proto::GatewayStatus {
                name: "edge-1".into(),
                build: "0.1.0".into(),
                last_contact_ms: 640,
                topology_version: Some(12),
                missing_features: Vec::new(),
                is_unreachable: false,
            },
            proto::GatewayStatus {
                name: "edge-2".into(),
                build: "0.1.0".into(),
                last_contact_ms: 61_200,
                topology_version: None,
                missing_features: vec!["args".into()],
                is_unreachable: true,
            },
        ],
    }
}

fn report() -> Report {
    Report::try_from(response()).unwrap()
}

#[test]
fn replicas_have_the_state_that_a_healthy_node_reports() {
    let report = report();
    assert_eq!(
        report
            .pipelines
            .iter()
            .map(|revision| revision.revision)
            .collect::<Vec<_>>(),
        [5, 9]
    );
    let ocr = report.revision(9).unwrap();
    let states: Vec<_> = ocr
        .replicas
        .iter()
        .map(|r| (r.stage.as_str(), r.replica, r.state))
        .collect();
    assert_eq!(
        states,
        [
            ("decode", 1, "ready"),
            ("find", 1, "back-off"),
            ("find", 2, "unknown")
        ]
    );
    assert_eq!(ocr.readiness(), "decode 1/1  find 0/2");
    assert_eq!(
        ocr.problems(),
        [
            "stage find replica 1 on node a is back-off, started 3 times: ValueError: no model",
            "stage find replica 2 on node b is unknown",
            "stage find replica 3 cannot be placed: b is suspect"
        ]
    );
    assert_eq!(report.revision(1), None);
}

#[test]
fn workers_of_other_revisions_are_ignored() {
    let mut response = response();
    response.nodes[0]
        .workers
        .iter_mut()
        .for_each(|worker| worker.revision = 8);
    let report = Report::try_from(response).unwrap();
    assert_eq!(report.revision(9).unwrap().replicas[0].state, "placed");
}

#[test]
fn an_unknown_phase_is_an_error() {
    let mut response = response();
    response.deployments[0].deployment.as_mut().unwrap().phase = 99;
    assert!(
        Report::try_from(response)
            .unwrap_err()
            .to_string()
            .contains("phase")
    );
}

#[test]
fn the_status_is_formatted_as_tables() {
    let expected = r#"cluster test  version 12  leader 1  term 3

PIPELINE  REVISION  PHASE     WEIGHT  READY                 ROUTES  REASON
asr       5         failed    0%      decode 0/1  find 0/2  /asr    ValueError: no model
ocr       9         starting  0%      decode 1/1  find 0/2  /ocr    -

PIPELINE  REVISION  STAGE   REPLICA  NODE  STATE     PID   CPU   MEMORY  RESTARTS  LAST ERROR
ocr       9         decode  1        a     ready     4001  152%  1.5GiB  0         -
ocr       9         find    1        a     back-off  -     -     -       2         ValueError: no model
ocr       9         find    2        b     unknown   4002  -     -       0         -

NODE  HEALTH   ADDRESS         LAST CONTACT  LABELS
a     up       127.0.0.1:7443  0.4s ago      gpu=h200
b     suspect  127.0.0.1:7443  -             gpu=h200

GATEWAY  HEALTH       LAST CONTACT  BUILD
edge-1   up           0.6s ago      0.1.0
edge-2   unreachable  61.2s ago     0.1.0

MEMBER  HEALTH       ADDRESS         LAST CONTACT  ROLE      LOG
1       up           127.0.0.1:7400  -             leader    12
2       unreachable  127.0.0.1:7401  5.2s ago      follower  -

asr revision 5 failed:
    stage find replica 1 on node a failed to start:
    Traceback (most recent call last):
      File "server.py", line 3
    ValueError: no model

ocr revision 9: stage find replica 3 cannot be placed: b is suspect

ocr revision 9: stage find replica 1 on node a failed to start 2 times:
    Traceback (most recent call last):
      File "server.py", line 3
    ValueError: no model
"#;
    let found = table::render(&report());
    assert_eq!(found, expected, "found:\n{found}");
}

#[test]
fn a_failure_is_shown_until_a_later_revision_serves() {
    for (number, is_shown) in [(4, true), (6, false)] {
        let mut report = report();
        let mut serving = report.pipelines[0].clone();
        (serving.revision, serving.phase, serving.reason) = (number, "serving", None);
        report.pipelines.insert(usize::from(number > 5), serving);
        let text = table::render(&report);
        assert_eq!(text.contains("asr revision 5 failed:"), is_shown, "{text}");
        assert_eq!(text.contains("asr       5         failed"), is_shown, "{text}");
        let text = crate::report::rollout::render(&report.pipelines[..2]);
        assert_eq!(text.contains("failed"), is_shown, "{text}");
    }
}

#[test]
fn memory_usage_is_shown_with_the_declared_memory() {
    let mut replica = report().revision(9).unwrap().replicas[0].clone();
    replica.declared_memory = 512 << 20;
    assert_eq!(replica.usage(), ["152%", "1.5GiB/512MiB"]);
}

#[test]
fn only_nodes_with_links_over_tcp_get_a_line() {
    let mut response = response();
    (response.nodes[0].quic_links, response.nodes[0].tcp_links) = (1, 2);
    response.nodes[1].quic_links = 3;
    let report = Report::try_from(response).unwrap();
    for text in [table::render(&report), node_list::render(&report.nodes)] {
        let lines = Vec::from_iter(text.lines().filter(|line| line.contains("QUIC")));
        assert_eq!(lines, ["node a is reached without UDP: links 1 QUIC, 2 TCP"]);
    }
}

#[test]
fn a_broken_link_affects_only_revisions_that_use_it() {
    let placements = vec![placement(0, 1, "a"), placement(1, 1, "b")];
    let deployment = Deployment::new(Revision(1), spec("p").into(), Phase::Serving, placements);
    for (from, to, expected) in [
        ("gateway/x", "a", true),
        ("gateway/x", "b", false),
        ("agent/a", "b", true),
        ("agent/b", "a", false),
        ("agent/c", "b", false),
    ] {
        let mut report = UnreachableReport::new(to, Default::default());
        report.from = from.into();
        assert_eq!(report.affects(&deployment), expected, "{from} to {to}");
    }
}

#[test]
fn an_unreachable_node_is_listed_with_source_and_cause() {
    let mut response = response();
    let from = |gateway: &str| proto::UnreachableFrom {
        from: format!("gateway/{gateway}"),
        address: "127.0.0.1:7443".into(),
        cause: "no response within 3s".into(),
    };
    response.nodes[0].unreachable = vec![from("x"), from("y")];
    response.nodes[0].unreachable_from = 5;
    let report = Report::try_from(response).unwrap();
    let lines = "
node a is unreachable from gateway x: 127.0.0.1:7443: no response within 3s
node a is unreachable from gateway y: 127.0.0.1:7443: no response within 3s
node a is unreachable from 3 more processes
";
    for text in [table::render(&report), node_list::render(&report.nodes)] {
        assert!(text.contains(lines) && text.contains("up, unreachable"), "{text}");
    }
    let of_revision = |number| report.revision(number).unwrap();
    assert_eq!(
        of_revision(9).problems().len(),
        5,
        "revision 9 has replicas on the node"
    );
    assert!(of_revision(5).unreachable.is_empty(), "revision 5 has none");
    let json = serde_json::to_value(&report.nodes[0]).unwrap();
    let expected = serde_json::json!({
        "node": "a", "from": "gateway/x", "address": "127.0.0.1:7443", "cause": "no response within 3s",
    });
    assert_eq!(json["unreachable"][0], expected);
}

#[test]
fn a_stage_without_a_ready_worker_is_reported() {
    let mut response = response();
    let placements = vec![placement(0, 1, "a"), placement(1, 1, "a")];
    response.deployments = vec![deployment("ocr", 9, Phase::Serving, placements)];
    let text = table::render(&Report::try_from(response.clone()).unwrap());
    let line = "ocr revision 9: stage find has no ready worker, so its requests fail with 503\n";
    assert!(
        text.contains(line) && !text.contains("stage decode has no"),
        "{text}"
    );
    // After a leader change, the nodes have not reported their workers yet.
    for node in &mut response.nodes {
        node.workers.clear();
    }
    let text = table::render(&Report::try_from(response).unwrap());
    assert!(!text.contains("no ready worker"), "{text}");
}

#[test]
fn requests_are_not_said_to_fail_if_a_node_is_only_silent() {
    let mut response = response();
    response.nodes = vec![node("a", NodeHealth::Suspect, &[])];
    response.deployments = vec![deployment("ocr", 9, Phase::Serving, vec![placement(0, 1, "a")])];
    let text = table::render(&Report::try_from(response).unwrap());
    assert!(
        text.contains("stage decode may be unable to serve, because node a does not report"),
        "{text}"
    );
    assert!(text.contains("stage find has no ready worker"), "{text}");
}

#[test]
fn an_empty_cluster_has_a_status() {
    let report = Report::try_from(proto::StatusResponse {
        cluster_id: "new".into(),
        ..Default::default()
    })
    .unwrap();
    let expected = "cluster new  version 0  leader none  term 0\n\nno pipelines\n\nno nodes\n";
    assert_eq!(table::render(&report), expected);
}

#[test]
fn control_characters_in_errors_are_removed() {
    let mut response = response();
    response.nodes[0].workers[0].last_error = Some(format!("\x1b[2J{}\nsecond line", "x".repeat(200)));
    let text = table::render(&Report::try_from(response).unwrap());
    assert!(
        !text.contains('\x1b') && text.contains("xxx...") && !text.contains("second line"),
        "{text}"
    );
}

#[test]
fn passing_time_is_not_a_change() {
    let mut later = response();
    for member in &mut later.members {
        member.last_contact_ms = member.last_contact_ms.map(|millis| millis + 1000);
    }
    for node in &mut later.nodes {
        node.last_contact_ms = node.last_contact_ms.map(|millis| millis + 1000);
        node.workers.iter_mut().for_each(|worker| worker.usage = None);
    }
    for gateway in &mut later.gateways {
        gateway.last_contact_ms += 1000;
    }
    let later = Report::try_from(later).unwrap();
    assert_ne!(report(), later);
    assert_eq!(
        report().without_volatile_fields(),
        later.without_volatile_fields()
    );
}

#[test]
fn the_status_is_formatted_as_json() {
    let json = serde_json::to_value(report()).unwrap();
    let keys = |value: &serde_json::Value| value.as_object().unwrap().keys().cloned().collect::<Vec<_>>();
    assert_eq!(
        keys(&json),
        [
            "cluster",
            "former",
            "gateways",
            "history",
            "hosts",
            "leader",
            "members",
            "nodes",
            "pipelines",
            "term",
            "version",
            "warnings"
        ]
    );
    let expected = serde_json::json!({
        "name": "ocr",
        "revision": 9,
        "phase": "starting",
        "reason": null,
        "routes": ["/ocr"],
        "stages": [
            {"name": "decode", "replicas": 1, "goal": 1, "ready": 1, "load": null},
            {"name": "find", "replicas": 2, "goal": 2, "ready": 0, "load": null},
        ],
        "replicas": [
            {
                "stage": "decode", "replica": 1, "node": "a", "state": "ready", "pid": 4001,
                "gpus": [], "restarts": 0, "failed_starts": 0, "last_error": null,
                "memory": 1_610_612_736, "cpu_percent": 152, "start": null, "failing": false, "flaky": false,
                "warnings": [], "unused_gpus": [],
            },
            {
                "stage": "find", "replica": 1, "node": "a", "state": "back-off", "pid": null,
                "gpus": [], "restarts": 2, "failed_starts": 2, "last_error": TRACEBACK,
                "memory": null, "cpu_percent": null, "start": null, "failing": false, "flaky": false,
                "warnings": [], "unused_gpus": [],
            },
            {
                "stage": "find", "replica": 2, "node": "b", "state": "unknown", "pid": 4002,
                "gpus": [], "restarts": 0, "failed_starts": 0, "last_error": null,
                "memory": null, "cpu_percent": null, "start": null, "failing": false, "flaky": false,
                "warnings": [], "unused_gpus": [],
            },
        ],
        "unplaced": ["stage find replica 3 cannot be placed: b is suspect"],
        "unreachable": [],
        "weight": 0,
        "load": null,
        "advice": null,
        "waits_for": null,
        "waits_for_promotion": false,
        "waits_for_requests": false,
        "traffic": {"requests": 0, "errors": 0, "slow": 0},
    });
    assert_eq!(json["pipelines"][1], expected);
    let node = serde_json::json!({
        "name": "a", "health": "up", "address": "127.0.0.1:7443", "incarnation": 17,
        "labels": {"gpu": "h200"}, "last_contact_ms": 420, "draining": false, "replicas": 2, "leaving": 0,
        "gpus": [], "gpu_numbers": [], "unusable_gpus": [], "cpus": 0.0, "memory": 0, "build": "0.1.0", "missing_features": [],
        "unreachable": [], "unreachable_from": 0, "quic_links": 0, "tcp_links": 0, "gpu_use": [],
    });
    assert_eq!(json["nodes"][0], node);
    let member = serde_json::json!({"id": 1, "address": "127.0.0.1:7400", "leader": true, "matched": 12, "last_contact_ms": null, "health": "up"});
    assert_eq!(json["members"][0], member);
    let gateway = serde_json::json!({"name": "edge-2", "health": "unreachable", "last_contact_ms": 61_200, "build": "0.1.0", "missing_features": ["args"]});
    assert_eq!(json["gateways"][1], gateway);
}

#[test]
fn a_worker_without_a_placement_is_leaving_while_its_node_may_only_pause() {
    for (last_contact_ms, leaving) in [(100, 1), (10_000, 1), (16_000, 0)] {
        let mut status = response();
        status.deployments.clear();
        status.nodes[0].last_contact_ms = Some(last_contact_ms);
        let report = Report::try_from(status).unwrap();
        assert_eq!(report.nodes[0].leaving, leaving, "after {last_contact_ms} ms");
    }
}

#[test]
fn stopping_workers_are_listed_even_if_their_revision_is_removed() {
    let mut status = response();
    let workers = [
        worker(7, 1, 2, WorkerState::Draining),
        worker(3, 0, 1, WorkerState::Draining),
    ];
    status.nodes = vec![node("a", NodeHealth::Up, &workers)];
    status.deployments = vec![deployment("ocr", 7, Phase::Retiring, vec![])];
    let text = table::render(&Report::try_from(status).unwrap());
    for row in ["ocr 7 find 2 a draining 4002", "- 3 - 1 a draining 4001"] {
        let is_row = |line: &str| line.split_whitespace().eq(row.split(' '));
        assert!(text.lines().any(is_row), "{text}");
    }
}

#[test]
fn only_the_json_keeps_a_corrected_failure() {
    let mut response = response();
    response
        .deployments
        .push(deployment("asr", 7, Phase::Serving, vec![]));
    let report = Report::try_from(response).unwrap();
    assert_eq!(report.pipelines[0].revision, 5);
    let text = table::render(&report);
    let rows = text.lines().skip_while(|it| !it.starts_with("asr")).take(2);
    let revisions = Vec::from_iter(rows.filter_map(|it| it.split_whitespace().nth(1)));
    assert_eq!(revisions, ["7", "9"]);
}

#[test]
fn the_load_is_shown_but_is_not_a_change() {
    let work = proto::StageWork {
        requests: 200.0,
        batches: 50.0,
        busy: 0.5,
        work: 2.0,
        wait: 3.0,
        window: 1.0,
        queued: 3.0,
        late: 10.0,
        expired: 7.0,
        ..Default::default()
    };
    let stages = [Some(work), None].map(|work| proto::StageLoad {
        work,
        ..Default::default()
    });
    for (stages, row) in [
        (stages.to_vec(), "decode 200/s 25ms 10ms 3 4 50% 5% 7/s"),
        (Vec::new(), "decode - - - - - - - -"),
    ] {
        let mut response = response();
        response.deployments[0].load = Some(proto::RevisionLoad {
            p99_seconds: Some(1.5),
            stages,
            ..Default::default()
        });
        let loaded = Report::try_from(response).unwrap();
        let text = Vec::from_iter(table::render(&loaded).split_whitespace()).join(" ");
        assert!(text.contains(row) && text.contains("- 1.5s"), "{text}");
        assert_eq!(
            loaded.without_volatile_fields(),
            report().without_volatile_fields()
        );
    }
}

#[test]
fn requests_that_expire_on_their_node_add_nothing_to_the_latency() {
    // Each request waits for 900 ms at its sender, and for 50 ms on its node. One of five is served.
    let work = Some(proto::StageWork {
        sent: 50.0,
        sent_wait: 45.0,
        wait: 45.5,
        window: 20.0,
        requests: 10.0,
        work: 1.0,
        ..Default::default()
    });
    let mut response = response();
    response.deployments[0].load.get_or_insert_default().stages = vec![proto::StageLoad {
        work,
        ..Default::default()
    }];
    let report = Report::try_from(response).unwrap();
    assert_eq!(
        report.pipelines[1].stages[0].load.unwrap().latency_ms,
        Some(1050.0)
    );
}

#[test]
fn a_failing_replica_does_not_lower_the_busy_share_of_its_stage() {
    let stages = vec![mosec_types::StageSpec::new("decode", "m", "S")];
    let spec = mosec_types::PipelineSpec::new(
        mosec_types::PipelineName::new("ocr").unwrap(),
        Default::default(),
        stages,
    );
    let mut load = proto::RevisionLoad {
        stages: vec![Default::default()],
        ..Default::default()
    };
    load.stages[0].work.get_or_insert_default().busy = 3.0;
    let shares = [false, true].map(|is_failing| {
        let mut ocr = report().revision(9).unwrap().clone();
        (ocr.stages[0].ready, ocr.replicas[0].failing) = (4, is_failing);
        ocr.set_load(&spec, &load, false);
        ocr.stages[0].load.unwrap().busy
    });
    assert_eq!(shares, [Some(0.75), Some(1.0)]);
}

#[test]
fn the_weight_of_a_canary_is_named_if_one_revision_is_full_and_the_other_is_idle() {
    let stages = vec![mosec_types::StageSpec::new("decode", "m", "S")];
    let spec = mosec_types::PipelineSpec::new("ocr".parse().unwrap(), Default::default(), stages);
    let revision = |phase, busy: f32| {
        let mut ocr = report().revision(9).unwrap().clone();
        ocr.stages.truncate(1);
        (ocr.phase, ocr.weight, ocr.stages[0].ready) = (phase, 50, 1);
        let mut load = proto::RevisionLoad {
            stages: vec![Default::default()],
            ..Default::default()
        };
        let work = load.stages[0].work.get_or_insert_default();
        (work.busy, work.queued) = (busy, 9.0 * busy.floor());
        ocr.set_load(&spec, &load, true);
        ocr
    };
    for (serving, phase, new, expected) in [
        (1.0, "canary", 0.1, Some("raise")),
        (0.1, "canary", 1.0, Some("lower")),
        (1.0, "canary", 0.8, None),
        (1.0, "rolling", 0.1, None),
    ] {
        let mut revisions = [revision("serving", serving), revision(phase, new)];
        load::mention_weights(&mut revisions);
        let advice = revisions.into_iter().find_map(|it| it.advice).unwrap();
        let before = advice.remedy.split_once(" the canary's `weight`").map(|it| it.0);
        assert_eq!(before.and_then(|it| it.rsplit(' ').next()), expected, "{advice}");
    }
}
