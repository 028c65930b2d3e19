//! Tests that values do not change when they are serialized and deserialized, and that invalid messages are rejected.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use mosec_types::resources::UnusableGpu;
use mosec_types::rollout::{CanarySpec, HeaderMatch, Thresholds};
use mosec_types::spec::{Batching, Delivery, EngineRules, EngineSpec, ModelFiles, PythonSource, Spread};
use mosec_types::topology::{Deployment, Node, NodeHealth, Phase, Placement};
use mosec_types::{
    ApiKey, BundleId, Capacity, ClusterHistory, Gpu, HistoryId, Incarnation, KeyHash, KeyPolicy, KeySet,
    NodeId, PipelineName, PipelineSpec, ReplicaId, ResourceRequirements, Revision, RolloutSpec, RotationStep,
    RouteSpec, StageIndex, StageKey, StageSpec, StartPhase, StartProgress, Topology, Trust, WorkerState,
    WorkerStatus, WorkerUsage,
};
use proptest::collection::{btree_map, btree_set, vec};
use proptest::option;
use proptest::prelude::*;
use prost::Message;

use crate::generated::proto;

fn map() -> impl Strategy<Value = BTreeMap<String, String>> {
    btree_map("[a-z]{0,5}", ".{0,8}", 0..3)
}

fn millis() -> impl Strategy<Value = Duration> {
    (0u64..1 << 40).prop_map(Duration::from_millis)
}

prop_compose! {
    fn source()(
        dir in "/[a-z]{0,8}",
        main in option::of("[a-z]{1,6}"),
        argv in vec(".{0,5}", 0..3),
        python in option::of("[a-z]{0,6}"),
        bundle in option::of(any::<[u8; 32]>().prop_map(BundleId::from_digest)),
        requirements in vec(".{0,5}", 0..3),
        conda in vec(".{0,5}", 0..3),
    ) -> PythonSource {
        PythonSource { dir, main, argv, python, bundle, requirements, conda }
    }
}

/// Derives a rank in any phase, or none, from a random number.
fn rank_for(random: u32) -> Option<mosec_types::topology::Rank> {
    use mosec_types::topology::{GroupRun, Rank, RunId, RunPhase};
    let id = RunId {
        version: random.into(),
        port: random as u16,
    };
    let phases = [RunPhase::Starting, RunPhase::Serving, RunPhase::Stopping];
    let run = phases
        .get(random as usize % 5)
        .map(|&phase| GroupRun { id, phase });
    (random % 5 != 4).then_some(Rank {
        number: random / 5,
        group: random / 7,
        run,
    })
}

prop_compose! {
    fn engine()(
        (command, health) in ("[a-z {}]{1,9}", "/[a-z]{0,6}"),
        start_timeout in millis(),
        affinity in prop::option::of("prefix|prompt|(header|cookie):[a-zA-Z-]{1,9}"),
        [strict_health, safe_retries, check_forwarded, redirect_root] in any::<[bool; 4]>(),
        [include_usage, sticky_responses] in any::<[bool; 2]>(),
        sessions in prop::option::of("cookie|(header|field):[a-zA-Z-]{1,9}"),
        health_contains in prop::collection::vec("[A-Z]{1,6}", 0..3),
        busy_status in prop::option::of(400..600_u32),
        (nodes, other_nodes) in (option::of(2..9_u32), option::of("[a-z {}]{1,9}")),
        image in prop::option::of(("[a-z]{1,6}", "[a-f]{0,2}", "[0-9]{0,2}", prop::option::of(1..9_u32))),
    ) -> EngineSpec {
        let sessions = sessions.map(|text| text.try_into().unwrap());
        let rules = EngineRules { strict_health, safe_retries, check_forwarded, redirect_root };
        let affinity = affinity.map(|text| text.try_into().unwrap());
        let image = image.map(|(name, digest, local_id, port)| mosec_types::spec::ImageSpec { name, digest, local_id, port });
        EngineSpec { host_header: include_usage.then(|| "localhost".into()), image, nodes, other_nodes, command, health, start_timeout, affinity, rules, include_usage, sticky_responses, sessions, health_contains, busy_status }
    }
}

prop_compose! {
    fn model_files()(
        (repo, revision, commit) in (".{0,5}", option::of(".{0,5}"), ".{0,5}"),
        (include, exclude) in (vec(".{0,5}", 0..3), vec(".{0,5}", 0..3)),
        (path, url, sha256, digest) in (".{0,5}", ".{0,5}", ".{0,5}", ".{0,5}"),
    ) -> ModelFiles {
        ModelFiles { repo, path, url, sha256, digest, revision, commit, include, exclude }
    }
}

prop_compose! {
    fn stage()(
        (name, module, class, mime) in ("[a-z]{1,6}", "[a-z]{1,6}", "[A-Z]{1,6}", "[a-z/]{1,9}"),
        (replicas, max_batch_size, attempts) in any::<(u32, u32, u32)>(),
        (max_wait, timeout, queue_timeout) in (millis(), millis(), proptest::option::of(millis())),
        (env, node_selector, secrets) in (vec(map(), 0..3), map(), vec(("[A-Z]{1,4}", "[a-z]{1,4}", any::<bool>()), 0..3)),
        (delivery, fair_keys) in (prop_oneof![Just(Delivery::Retry), Just(Delivery::AtMostOnce)], any::<bool>()),
        (streaming, preload, private_directory, model_files) in (any::<bool>(), any::<bool>(), any::<bool>(), vec(model_files(), 0..3)),
        batching in prop_oneof![Just(Batching::Window), Just(Batching::Adaptive)],
        request_headers in vec("[a-z-]{1,8}", 0..3),
        (gpus, gpu_memory, cpus, memory) in any::<(u32, u64, u32, u64)>(),
        (max_replicas, target_load, max_requests, max_memory, start_timeout) in (any::<Option<u32>>(), any::<Option<u32>>(), any::<Option<u32>>(), any::<Option<u64>>(), option::of(millis())),
        spread in vec(("[a-z]{0,4}", any::<Option<u32>>()).prop_map(|(by, max)| Spread { by, max }), 0..3),
        (anti_affinity, calls) in (vec(any::<u16>().prop_map(StageIndex), 0..3), vec(("[a-z]{1,4}", any::<u16>().prop_map(StageIndex)), 0..3)),
        (engine, max_concurrency, args, affinity) in (option::of(engine()), any::<Option<u32>>(), option::of(".{0,9}"), option::of("model|header:[a-z]{1,9}")),
    ) -> StageSpec {
        let secret = |(variable, name, as_file): (_, String, _)| (variable, mosec_types::spec::SecretUse { name: name.parse().unwrap(), as_file });
        let secrets = secrets.into_iter().map(secret).collect();
        StageSpec { queue_timeout, affinity: affinity.map(|text| text.try_into().unwrap()), calls: calls.into_iter().collect(), max_replicas, target_load, name, module, class, replicas, max_batch_size, max_wait, timeout, env, node_selector, delivery, attempts, mime, streaming, batching, request_headers, needs: ResourceRequirements { gpus, gpu_memory, cpus, memory }, spread, anti_affinity, max_requests, max_memory, engine, max_concurrency, args, start_timeout, secrets, model_files, preload, private_directory, fair_keys }
    }
}

prop_compose! {
    fn rollout()(
        max_parallel in any::<u32>(),
        min_healthy_time in millis(),
        progress_deadline in option::of(millis()),
        canary in option::of((any::<u32>(), any::<u32>(), option::of(("[a-z-]{1,5}", ".{0,5}")), any::<bool>())),
        (max_errors, max_p99, min_requests) in (any::<Option<u32>>(), option::of(millis()), any::<u32>()),
        in_place in any::<bool>(),
    ) -> RolloutSpec {
        let canary = canary.map(|(replicas, weight, header, auto_promote)| CanarySpec {
            replicas, weight, auto_promote,
            header: header.map(|(name, value)| HeaderMatch { name, value }),
        });
        RolloutSpec { max_parallel, min_healthy_time, progress_deadline, canary, thresholds: Thresholds { max_errors, max_p99, min_requests }, in_place }
    }
}

prop_compose! {
    fn spec()(
        name in "[a-z0-9]{1,10}",
        source in source(),
        stages in vec(stage(), 0..4),
        routes in vec(("/[a-z]{0,5}", vec(any::<u16>().prop_map(StageIndex), 0..4), "[a-z/]{0,5}", vec("[A-Z]{3}", 0..3)), 0..3),
        timeout in millis(),
        capacity in any::<u32>(),
        max_request_bytes in any::<u64>(),
        (openapi, required_features) in (option::of(".{0,20}"), btree_set("[a-z]{3}", 0..2)),
        rollout in rollout(),
        (drain_timeout, idle_timeout, max_start_wait, priority) in (option::of(millis()), option::of(millis()), option::of(millis()), any::<u32>()),
        keys in prop_oneof![Just(KeyPolicy::None), Just(KeyPolicy::Required)],
    ) -> PipelineSpec {
        let routes = routes.into_iter().map(|(path, stages, strip, methods)| RouteSpec { host: openapi.clone(), timeout: idle_timeout, protocol: drain_timeout.map(|_| mosec_types::spec::Protocol::OpenInference), jobs: (path.len() % 2 == 0).then_some(mosec_types::spec::JobSpec { keep: idle_timeout, parallel: drain_timeout.map(|_| priority) }), public: stages.len() % 2 == 0, models: vec![path.clone(); stages.len() % 3], path, stages, strip, methods }).collect();
        let spec = PipelineSpec { required_features, idle_timeout, max_start_wait, priority, name: PipelineName::new(name).unwrap(), source, stages, routes, timeout, capacity, max_request_bytes, openapi, rollout, drain_timeout, keys };
        PipelineSpec { required_features: mosec_types::feature::Feature::names_required_by(&spec), ..spec }
    }
}

prop_compose! {
    fn node()(
        id in "[a-z]{1,5}", incarnation in any::<u64>(), address in ".{0,10}", labels in map(), draining in any::<bool>(),
        (gpus, cpus, memory) in (vec((".{0,5}", any::<u64>()), 0..3), any::<u32>(), any::<u64>()),
        health in prop_oneof![Just(NodeHealth::Up), Just(NodeHealth::Suspect), Just(NodeHealth::Down)],
    ) -> Node {
        let unusable = |(reason, number): &(String, u64)| UnusableGpu { number: *number as u32, reason: reason.clone() };
        let unusable_gpus = gpus.iter().skip(1).map(unusable).collect();
        let gpus = gpus.into_iter().map(|(model, memory)| Gpu { model, memory }).collect();
        let capacity = Capacity { gpus, unusable_gpus, cpus, memory };
        Node { id: NodeId::new(id).unwrap(), incarnation: Incarnation(incarnation), address, health, labels, draining, capacity, build: None }
    }
}

prop_compose! {
    fn deployment()(
        revision in any::<u64>(),
        spec in spec(),
        phase in prop_oneof![Just(Phase::Starting), Just(Phase::Canary), Just(Phase::Rolling), Just(Phase::Retiring), Just(Phase::Serving), ".{0,20}".prop_map(|reason| Phase::Failed { reason })],
        replicas in vec(any::<u32>(), 0..4),
        weight in any::<u32>(),
        activity in (0..5).prop_map(|number| super::topology::activity_from_proto(number).unwrap()),
        placements in vec((any::<u16>(), any::<u32>(), "[a-z]{1,5}", vec(any::<u32>(), 0..3)), 0..5),
    ) -> Deployment {
        let placement = |(stage, replica, node, gpus): (u16, u32, String, Vec<u32>)| Placement {
            stage: StageIndex(stage), replica: ReplicaId(replica), node: NodeId::new(node).unwrap(), gpus, rank: rank_for(replica),
        };
        let placements = placements.into_iter().map(placement).collect();
        Deployment { revision: Revision(revision), spec: Arc::new(spec), phase, replicas, weight, placements, activity }
    }
}

prop_compose! {
    fn history()(id in 1u64.., replaces in vec(1u64.., 0..3), restored in any::<bool>()) -> ClusterHistory {
        let id_of = |number| HistoryId::new(number).unwrap();
        ClusterHistory { id: id_of(id), replaces: replaces.into_iter().map(id_of).collect(), restored }
    }
}

prop_compose! {
    fn api_key()(
        name in "[a-z0-9]{1,10}",
        hash in any::<[u8; 32]>(),
        rate in option::of("[1-9][0-9]{0,8}/(s|min|h)"),
        parallel in 0u32..3,
        expires_at_unix_ms in any::<Option<u64>>(),
        pipelines in option::of("[a-z]{1,3}\\*?"),
        jobs_of in option::of(any::<[u8; 32]>().prop_map(KeyHash)),
        tokens in option::of("[1-9][0-9]{0,8}/(s|min|h)"),
    ) -> ApiKey {
        let tokens = tokens.map(|text| text.parse().unwrap());
        let rate = rate.map(|text| text.parse().unwrap());
        let pipelines = pipelines.map(|text| text.parse().unwrap());
        ApiKey { name: name.parse().unwrap(), hash: KeyHash(hash), rate, parallel: parallel.try_into().ok(), expires_at_unix_ms, pipelines, jobs_of, tokens }
    }
}

prop_compose! {
    fn topology()(
        version in any::<u64>(),
        history in option::of(history()),
        nodes in vec(node(), 0..3),
        deployments in vec(deployment(), 0..3),
        (keys, gateways) in (vec(api_key(), 0..2), 0u32..2),
        revoked in prop::collection::btree_map("user/[a-z]{1,4}", any::<u64>(), 0..2),
        rotation in option::of(prop::sample::select(&[RotationStep::Trust, RotationStep::Renew, RotationStep::RenewMembers][..])),
    ) -> Topology {
        let authorities = rotation.map_or(Vec::new(), |_| vec!["old".into(), "new".into()]);
        let trust = Arc::new(Trust { revoked, authorities, step: rotation.unwrap_or_default() });
        Topology { version, history, nodes, deployments, keys: Arc::new(KeySet { keys, gateways }), trust }
    }
}

prop_compose! {
    fn worker()(
        (revision, stage, replica, restarts, failed_starts) in any::<(u64, u16, u32, u32, u32)>(),
        state in prop_oneof![
            Just(WorkerState::Starting), Just(WorkerState::Ready), Just(WorkerState::BackOff),
            Just(WorkerState::Draining), Just(WorkerState::Replacing), Just(WorkerState::Overdue),
        ],
        (pid, failing, flaky) in any::<(Option<u32>, Option<u32>, bool)>(),
        last_error in option::of(".{0,30}"),
        (warnings, unused_gpus) in (vec(".{0,30}", 0..2), vec(any::<u32>(), 0..3)),
        usage in any::<Option<(u64, u32)>>(),
        start in option::of((proptest::sample::select(&StartPhase::ALL[..]), millis(), ".{0,20}")),
    ) -> WorkerStatus {
        let start = start.map(|(phase, elapsed, last_line)| StartProgress { phase, elapsed, last_line });
        let stage = StageKey { revision: Revision(revision), stage: StageIndex(stage) };
        let usage = usage.map(|(memory_bytes, cpu_percent)| WorkerUsage { memory_bytes, cpu_percent });
        let rank = rank_for(replica).map(|rank| match rank.run {
            None => mosec_types::RankState::Waiting,
            Some(run) => mosec_types::RankState::Running { number: rank.number, run: run.id },
        });
        WorkerStatus { stage, replica: ReplicaId(replica), rank, state, pid, restarts, failed_starts, failing, flaky, last_error, usage, start, warnings, unused_gpus }
    }
}

prop_compose! {
    /// Generates topologies like those of the control plane: sorted, without duplicates, and with one
    /// specification per revision.
    fn sorted_topology()(topology in topology(), revisions in vec(0u64..3, 3)) -> Topology {
        let nodes: BTreeMap<_, _> = topology.nodes.into_iter().map(|node| (node.id.clone(), node)).collect();
        let mut deployments = BTreeMap::new();
        for (mut deployment, revision) in topology.deployments.into_iter().zip(revisions) {
            deployment.revision = Revision(revision);
            deployment.spec = Arc::new(fixed_spec(revision));
            deployments.insert(deployment.revision, deployment);
        }
        Topology {
            version: topology.version,
            history: topology.history,
            nodes: nodes.into_values().collect(),
            deployments: deployments.into_values().collect(),
            keys: topology.keys,
            trust: topology.trust,
        }
    }
}

/// Returns the specification that this revision has in all generated topologies.
fn fixed_spec(revision: u64) -> PipelineSpec {
    let name = PipelineName::new(format!("p{revision}")).unwrap();
    PipelineSpec::new(name, PythonSource::default(), Vec::new())
}

/// Serializes and deserializes a message.
fn round_trip<M: Message + Default>(message: M) -> M {
    M::decode(message.encode_to_vec().as_slice()).unwrap()
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(200))]

    #[test]
    fn a_topology_can_be_serialized_and_deserialized(topology in topology()) {
        let received = round_trip(proto::Topology::from(&topology));
        prop_assert_eq!(Topology::try_from(received), Ok(topology));
    }

    /// Applying the serialized difference to the older topology gives the newer one.
    #[test]
    fn a_delta_turns_the_older_topology_into_the_newer_one(older in sorted_topology(), newer in sorted_topology()) {
        let delta = newer.since(&older);
        let received = round_trip(proto::TopologyDelta::from(&delta));
        let received = super::delta_from_proto(newer.version, received).unwrap();
        prop_assert_eq!(&received, &delta);
        let mut topology = older;
        topology.apply(received).unwrap();
        prop_assert_eq!(topology, newer);
    }

    #[test]
    fn a_worker_status_can_be_serialized_and_deserialized(worker in worker()) {
        let received = round_trip(proto::WorkerStatus::from(&worker));
        prop_assert_eq!(WorkerStatus::try_from(received), Ok(worker));
    }
}

fn valid_topology() -> proto::Topology {
    let stage = proto::StageSpec {
        delivery: proto::Delivery::Retry.into(),
        ..Default::default()
    };
    let spec = proto::PipelineSpec {
        name: "p".into(),
        source: Some(Default::default()),
        stages: vec![stage],
        routes: vec![proto::RouteSpec {
            path: "/".into(),
            stages: vec![0],
            ..Default::default()
        }],
        ..Default::default()
    };
    let node = proto::Node {
        id: "n".into(),
        health: proto::NodeHealth::Up.into(),
        ..Default::default()
    };
    let deployment = proto::Deployment {
        spec: Some(spec),
        phase: proto::Phase::Starting.into(),
        placements: vec![proto::Placement {
            stage: 0,
            replica: 1,
            node: "n".into(),
            gpus: Vec::new(),
            rank: None,
        }],
        ..Default::default()
    };
    proto::Topology {
        version: 1,
        nodes: vec![node],
        deployments: vec![deployment],
        history: None,
        keys: None,
        trust: None,
    }
}

#[test]
fn errors_name_the_invalid_field() {
    fn spec(t: &mut proto::Topology) -> &mut proto::PipelineSpec {
        t.deployments[0].spec.as_mut().unwrap()
    }
    type Edit = fn(&mut proto::Topology);
    let cases: &[(&str, Edit)] = &[
        ("nodes[0].id: invalid node name \"N\"", |t| {
            t.nodes[0].id = "N".into()
        }),
        ("nodes[0].health: is missing", |t| t.nodes[0].health = 0),
        ("nodes[0].health: unknown value 9", |t| t.nodes[0].health = 9),
        ("deployments[0].phase: unknown value -1", |t| {
            t.deployments[0].phase = -1
        }),
        ("deployments[0].spec: is missing", |t| {
            t.deployments[0].spec = None
        }),
        ("deployments[0].spec.source: is missing", |t| {
            spec(t).source = None
        }),
        ("deployments[0].spec.name: invalid pipeline name", |t| {
            spec(t).name.clear()
        }),
        ("deployments[0].spec.stages[0].delivery: unknown value 3", |t| {
            spec(t).stages[0].delivery = 3
        }),
        ("deployments[0].spec.routes[0].stages: stage 65536 is", |t| {
            spec(t).routes[0].stages.push(65_536)
        }),
        ("deployments[0].placements[0].stage: stage 70000 is", |t| {
            t.deployments[0].placements[0].stage = 70_000
        }),
    ];
    assert!(Topology::try_from(valid_topology()).is_ok());
    for (expected, edit) in cases {
        let mut topology = valid_topology();
        edit(&mut topology);
        let error = Topology::try_from(topology).unwrap_err().to_string();
        assert!(
            error.starts_with(expected),
            "{error:?} should start with {expected:?}"
        );
    }
}

#[test]
fn unknown_worker_states_are_rejected() {
    let error = WorkerStatus::try_from(proto::WorkerStatus {
        state: 42,
        ..Default::default()
    })
    .unwrap_err();
    assert_eq!(error.to_string(), "state: unknown value 42");
}
