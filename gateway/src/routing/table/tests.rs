use hyper::HeaderMap;
use mosec_telemetry::ServiceMetricsConfig;
use mosec_types::spec::PythonSource;
use mosec_types::{PipelineName, Revision, RouteIndex, RouteSpec, StageIndex, StageSpec};

use super::*;
use crate::metrics::Metrics;
use crate::routing::weighted::RouteLoad;

fn spec(stages: &[&str], routes: &[(&str, &[u16])]) -> Arc<PipelineSpec> {
    let stage = |mime: &&str| StageSpec {
        mime: (*mime).into(),
        ..StageSpec::new(format!("Stage_{mime}"), "workers", "Echo")
    };
    let route = |(path, stages): &(&str, &[u16])| RouteSpec {
        path: (*path).into(),
        stages: stages.iter().copied().map(StageIndex).collect(),
        ..RouteSpec::default()
    };
    Arc::new(PipelineSpec {
        routes: routes.iter().map(route).collect(),
        ..PipelineSpec::new(
            PipelineName::new("p").unwrap(),
            PythonSource::default(),
            stages.iter().map(stage).collect(),
        )
    })
}

fn table(deployments: &[(u64, Phase, Arc<PipelineSpec>)]) -> RouteTable {
    let deployments = deployments
        .iter()
        .map(|(revision, phase, spec)| {
            Deployment::new(Revision(*revision), spec.clone(), phase.clone(), Vec::new())
        })
        .collect();
    new_table(deployments)
}

fn new_table(deployments: Vec<Deployment>) -> RouteTable {
    let topology = Topology {
        version: 1,
        deployments,
        ..Topology::default()
    };
    let metrics = Metrics::new(&ServiceMetricsConfig::default(), || 0);
    RouteTable::new(&topology, &RouteTable::default(), &metrics.unwrap().of_revisions)
}

/// Returns a table with one pipeline for each address. A `+` at its end stands for an engine, and models follow after spaces.
fn table_of_addresses(addresses: &[&str]) -> RouteTable {
    let deployments = (1..).zip(addresses).map(|(revision, text)| {
        let mut words = text.split(' ');
        let address = words.next().unwrap();
        let (host, path) = mosec_types::spec::split_address(address.trim_end_matches('+'));
        let mut spec = Arc::unwrap_or_clone(spec(&["a"], &[(path, &[0])]));
        spec.name = PipelineName::new(format!("p{revision}")).unwrap();
        spec.routes[0].host = host.map(Into::into);
        spec.routes[0].models = words.map(Into::into).collect();
        if address.ends_with('+') {
            spec.stages[0].engine = Some(mosec_types::spec::EngineSpec::new("serve {port}"));
        }
        (revision, Phase::Serving, Arc::new(spec))
    });
    table(&Vec::from_iter(deployments))
}

#[test]
fn the_routes_of_a_host_go_before_those_without_one() {
    let table = table_of_addresses(&["/v1+", "/x", "a/+", "b/x", "c/v1/chat m"]);
    let table = table.with_health_paths(&["/ping".into()], &RouteTable::default());
    for (host, path, expected) in [
        (None, "/x", Some(2)),
        (None, "/y", None),
        (Some("unknown"), "/x", Some(2)),
        (Some("a"), "/x", Some(3)),
        (Some("a"), "/v1/chat", Some(3)),
        (Some("a"), "/metrics", None),
        (Some("a"), "/mosec/jobs/1", None),
        (Some("a"), "/ping", None),
        (Some("b"), "/x", Some(4)),
        (Some("b"), "/v1/chat", Some(1)),
        (Some("c"), "/v1/chat", Some(5)),
        (Some("c"), "/v1/embed", Some(1)),
        (Some("c"), "/v1/models", None),
    ] {
        let routes = table.for_path(host, path).find_model(path, Some("m"));
        let revision = routes.map(|it| it.main_route().unwrap().first_stage.revision.0);
        assert_eq!(revision, expected, "{host:?} {path}");
    }
    assert_eq!(table.first_stages().len(), 5);
}

#[test]
fn requests_follow_their_pipeline_to_another_host_but_reach_no_other_pipeline() {
    let before = table_of_addresses(&["a/x"]);
    let replaced = before.routes().next().unwrap();
    for (after, expected) in [
        (["b/x", "/x"], Some(1)),
        (["/x", "b/x"], Some(1)),
        (["b/y", "/x"], None),
    ] {
        let successors = table_of_addresses(&after).successors(replaced);
        let revision = successors.map(|it| it.main_route().unwrap().first_stage.revision.0);
        assert_eq!(revision, expected, "{after:?}");
    }
}

/// Returns the route of the first request to `path`.
fn route<'t>(table: &'t RouteTable, path: &str) -> Option<&'t Arc<Route>> {
    table.find(path)?.select(&HeaderMap::new(), 0)
}

fn key(revision: u64, stage: u16) -> StageKey {
    StageKey {
        revision: Revision(revision),
        stage: StageIndex(stage),
    }
}

#[test]
fn each_route_has_its_own_first_stage_and_content_type() {
    let spec = spec(
        &["a", "b", "c"],
        &[("/one", &[0, 2]), ("/two", &[1, 2]), ("/three", &[2, 0])],
    );
    let table = table(&[(7, Phase::Serving, spec)]);
    for (path, first, index, mime) in [("/one", 0, 0, "c"), ("/two", 1, 1, "c"), ("/three", 2, 2, "a")] {
        let route = route(&table, path).unwrap();
        assert_eq!(
            (route.first_stage, route.index),
            (key(7, first), RouteIndex(index)),
            "{path}"
        );
        assert_eq!(route.mime.as_ref().unwrap(), mime, "{path}");
    }
    for unknown in ["", "/", "one", "/one/", "/ONE"] {
        assert!(table.find(unknown).is_none(), "{unknown:?}");
    }
}

#[test]
fn the_first_stage_of_several_routes_is_listed_once() {
    let spec = spec(
        &["a", "b"],
        &[("/one", &[0]), ("/two", &[0, 1]), ("/three", &[1])],
    );
    let table = table(&[(1, Phase::Serving, spec)]);
    let mut first_stages: Vec<_> = table.first_stages().into_keys().collect();
    first_stages.sort();
    assert_eq!(first_stages, [key(1, 0), key(1, 1)]);
}

#[test]
fn only_deployments_that_accept_requests_have_routes() {
    let spec = spec(&["a"], &[("/x", &[0])]);
    for phase in [
        Phase::Starting,
        Phase::Failed {
            reason: "no model".into(),
        },
    ] {
        let table = table(&[(1, phase.clone(), spec.clone())]);
        assert!(table.find("/x").is_none(), "{phase:?}");
        assert!(table.first_stages().is_empty());
    }
    assert!(!table(&[(1, Phase::Serving, spec)]).first_stages().is_empty());
}

#[test]
fn the_older_of_two_deployments_keeps_a_path() {
    let old = spec(&["old"], &[("/x", &[0]), ("/old", &[0])]);
    let new = spec(&["new"], &[("/new", &[0]), ("/x", &[0])]);
    let (serving, starting) = (Phase::Serving, Phase::Starting);
    // The order of the deployments in the topology does not matter.
    for deployments in [
        [
            (1, serving.clone(), old.clone()),
            (2, serving.clone(), new.clone()),
        ],
        [
            (2, serving.clone(), new.clone()),
            (1, serving.clone(), old.clone()),
        ],
    ] {
        let table = table(&deployments);
        assert_eq!(
            route(&table, "/x").map(|route| route.first_stage),
            Some(key(1, 0))
        );
        assert_eq!(
            route(&table, "/old").map(|route| route.first_stage),
            Some(key(1, 0))
        );
        assert_eq!(
            route(&table, "/new").map(|route| (route.first_stage, route.index)),
            Some((key(2, 0), RouteIndex(0)))
        );
    }
    let table = table(&[(1, starting, old), (2, serving, new)]);
    assert_eq!(
        route(&table, "/x").map(|route| (route.first_stage, route.index)),
        Some((key(2, 0), RouteIndex(1)))
    );
}

#[test]
fn a_stage_is_replaced_if_another_revision_serves_all_its_paths() {
    let both = spec(&["a"], &[("/one", &[0]), ("/two", &[0])]);
    let one = spec(&["a"], &[("/one", &[0])]);
    let mut other = (*both).clone();
    other.name = PipelineName::new("other").unwrap();
    let previous = table(&[(3, Phase::Serving, both.clone())]);
    for (current, expected) in [
        (vec![(3, Phase::Serving, both.clone())], vec![]),
        (
            vec![
                (3, Phase::Rolling, both.clone()),
                (4, Phase::Rolling, both.clone()),
            ],
            vec![],
        ),
        (vec![(4, Phase::Serving, both)], vec![key(3, 0)]),
        // Here, not every path has a successor: one path is missing, the pipeline was removed, or another
        // pipeline has the paths.
        (vec![(4, Phase::Serving, one)], vec![]),
        (vec![], vec![]),
        (vec![(4, Phase::Serving, Arc::new(other))], vec![]),
    ] {
        assert_eq!(
            table(&current).replaced_stages(&previous),
            expected,
            "{current:?}"
        );
    }
}

#[test]
fn routes_without_valid_stages_are_ignored() {
    // The control plane rejects such pipelines, but the gateway must not fail if it receives one.
    let table = table(&[(
        1,
        Phase::Serving,
        spec(
            &["a"],
            &[("/no-stages", &[]), ("/unknown-stage", &[9]), ("/x", &[0])],
        ),
    )]);
    assert!(table.find("/no-stages").is_none());
    assert!(table.find("/unknown-stage").is_none());
    assert!(table.find("/x").is_some());
}

/// Returns how many of 1000 requests each revision receives.
fn shares(table: &RouteTable, headers: &HeaderMap) -> Vec<(u64, usize)> {
    let mut counts = std::collections::BTreeMap::new();
    for request_number in 0..1000 {
        let routes = table.find("/x").unwrap();
        let route = routes.select(headers, request_number).unwrap();
        *counts.entry(route.first_stage.revision.0).or_default() += 1;
    }
    counts.into_iter().collect()
}

#[test]
fn a_canary_receives_its_share_and_all_requests_with_its_header() {
    let old = spec(&["a"], &[("/x", &[0]), ("/old", &[0])]);
    let mut new = spec(&["a"], &[("/x", &[0]), ("/new", &[0])]);
    Arc::make_mut(&mut new).rollout.canary = Some(mosec_types::rollout::CanarySpec {
        replicas: 1,
        weight: 7,
        header: Some(mosec_types::rollout::HeaderMatch {
            name: "x-canary".into(),
            value: "yes".into(),
        }),
        auto_promote: false,
    });
    let deployment = |revision, spec: &Arc<PipelineSpec>, phase, weight| Deployment {
        weight,
        ..Deployment::new(Revision(revision), spec.clone(), phase, Vec::new())
    };
    let both_revisions = |phase, weight| {
        new_table(vec![
            deployment(2, &new, phase, weight),
            deployment(1, &old, Phase::Serving, 100 - weight),
        ])
    };
    let no_header = HeaderMap::new();
    let with_header = |value| {
        let name = HeaderName::from_static("x-canary");
        HeaderMap::from_iter([(name, HeaderValue::from_static(value))])
    };
    let canary = both_revisions(Phase::Canary, 7);
    assert_eq!(shares(&canary, &no_header), [(1, 930), (2, 70)]);
    assert_eq!(shares(&canary, &with_header("yes")), [(2, 1000)]);
    assert_eq!(shares(&canary, &with_header("no")), [(1, 930), (2, 70)]);
    assert_eq!(shares(&both_revisions(Phase::Canary, 0), &no_header), [(1, 1000)]);
    assert_eq!(
        shares(&both_revisions(Phase::Rolling, 50), &with_header("yes")),
        [(1, 500), (2, 500)],
        "the header has no effect after the canary phase"
    );
    // A path of only one revision uses that revision, whatever its weight is.
    for (path, revision) in [("/old", 1), ("/new", 2)] {
        assert_eq!(
            route(&canary, path).unwrap().first_stage,
            key(revision, 0),
            "{path}"
        );
    }
    assert_eq!(canary.first_stages().len(), 2);
    assert_eq!(canary.pipelines().count(), 1);
}

#[test]
fn the_requests_of_other_pipelines_do_not_change_a_share() {
    let revisions = [(1, "a", 99), (2, "a", 1), (3, "b", 99), (4, "b", 1)].map(|(revision, name, weight)| {
        let mut spec = (*spec(&["s"], &[(&format!("/{name}"), &[0])])).clone();
        spec.name = PipelineName::new(name).unwrap();
        let phase = if weight == 1 {
            Phase::Canary
        } else {
            Phase::Serving
        };
        let deployment = Deployment::new(Revision(revision), Arc::new(spec), phase, Vec::new());
        Deployment { weight, ..deployment }
    });
    let (table, mut counts) = (new_table(revisions.into()), [0; 4]);
    for path in ["/a", "/b"].repeat(100) {
        let route = table
            .find(path)
            .unwrap()
            .select_next(&HeaderMap::new(), |_| true, |_| RouteLoad::Free)
            .unwrap();
        counts[route.first_stage.revision.0 as usize - 1] += 1;
    }
    assert_eq!(counts, [99, 1, 99, 1]);
}

#[test]
fn the_requests_of_a_revision_are_spread_evenly() {
    let spec = spec(&["a"], &[("/x", &[0])]);
    let deployment = |revision, weight| Deployment {
        weight,
        ..Deployment::new(Revision(revision), spec.clone(), Phase::Rolling, Vec::new())
    };
    let table = new_table(vec![deployment(1, 90), deployment(2, 10)]);
    let routes = table.find("/x").unwrap();
    let revision = |number| {
        let route = routes.select(&HeaderMap::new(), number).unwrap();
        route.first_stage.revision.0
    };
    let numbers: Vec<_> = (0..200).filter(|&number| revision(number) == 2).collect();
    assert_eq!(numbers.len(), 20);
    let largest_gap = numbers.windows(2).map(|pair| pair[1] - pair[0]).max();
    assert!(largest_gap <= Some(30), "{numbers:?}");
}

#[test]
fn each_segment_of_a_path_is_decoded_on_its_own() {
    assert_eq!(
        decode_path("/caf%C3%A9/%61dmin/a%2Fb/%FF"),
        "/café/admin/a%2Fb/%FF"
    );
}

/// Returns a pipeline with an engine at `/v1` for each list of models.
fn engines(models: &[&[&str]]) -> Arc<PipelineSpec> {
    let mut spec = Arc::unwrap_or_clone(spec(&[], &[]));
    for (index, names) in (0..).zip(models) {
        let engine = mosec_types::spec::EngineSpec::new("serve {socket}");
        spec.stages
            .push(StageSpec::with_engine(format!("engine{index}"), engine));
        spec.routes.push(RouteSpec {
            path: "/v1".into(),
            stages: vec![StageIndex(index)],
            models: names.iter().map(ToString::to_string).collect(),
            ..RouteSpec::default()
        });
    }
    Arc::new(spec)
}

fn stages(routes: Option<PathRoutes>) -> Vec<StageKey> {
    routes
        .unwrap_or_default()
        .routes()
        .map(|route| route.first_stage)
        .collect()
}

#[test]
fn a_successor_has_the_same_model() {
    let serving = |revision, models: &[&[&str]]| table(&[(revision, Phase::Serving, engines(models))]);
    let successors = |old: &[&str], new: &[&[&str]]| {
        let (before, after) = (serving(1, &[old]), serving(2, new));
        let found = stages(after.successors(before.main_routes()[0]));
        assert_eq!(after.replaced_stages(&before).len(), found.len());
        found
    };
    assert_eq!(successors(&["a"], &[&["b"], &["c", "a"]]), [key(2, 1)]);
    assert_eq!(successors(&["a"], &[&["b"]]), []);
    assert_eq!(successors(&["a"], &[&[]]), [key(2, 0)]);
    assert_eq!(successors(&[], &[&["a", "b"]]), [key(2, 0)]);
    assert_eq!(successors(&[], &[&["a"], &["b"]]), []);
}

#[test]
fn a_revision_without_models_accepts_any_name_during_a_rollout() {
    let table = table(&[
        (1, Phase::Serving, engines(&[&[]])),
        (2, Phase::Canary, engines(&[&["a"], &["b"]])),
    ]);
    assert!(table.find("/v1/chat").is_none());
    assert_eq!(
        stages(table.find_model("/v1/chat", Some("b"))),
        [key(1, 0), key(2, 1)]
    );
    assert_eq!(stages(table.find_model("/v1/chat", Some("c"))), [key(1, 0)]);
    assert_eq!(stages(table.find_model("/v1/chat", None)), [key(1, 0)]);
}

#[test]
fn the_closest_route_of_a_model_is_selected() {
    let mut spec = Arc::unwrap_or_clone(engines(&[&["a", "b"], &["a", "c"], &[]]));
    spec.stages[1] = StageSpec::new("worker", "workers", "Echo");
    spec.routes[1].path = "/v1/embeddings".into();
    spec.routes[2].path = "/v1/own".into();
    let table = table(&[(1, Phase::Serving, spec.into())]);
    for (path, model, stage) in [
        ("/v1/embeddings", "a", Some(1)),
        ("/v1/embeddings", "b", Some(0)),
        ("/v1/embeddings/x", "a", Some(0)),
        ("/%761/chat", "a", Some(0)),
        ("/v1/own/x", "a", Some(2)),
        ("/v1/chat", "c", None),
        ("/v1/chat", "A", None),
        ("/v10", "a", None),
    ] {
        let expected = Vec::from_iter(stage.map(|stage| key(1, stage)));
        assert_eq!(
            stages(table.find_model(path, Some(model))),
            expected,
            "{path} {model}"
        );
    }
}

#[test]
fn a_rolling_update_sends_requests_to_the_revision_with_the_shorter_wait() {
    use RouteLoad::{Busy, Free, Unavailable};
    // The phase and weight of revision 2, whether it has thresholds, the loads of both, and its requests of 100.
    let cases = [
        (Phase::Rolling, 25, false, [Free, Free], 25),
        (Phase::Rolling, 25, false, [Busy(30), Busy(10)], 25),
        (Phase::Rolling, 25, false, [Busy(0), Busy(2)], 25),
        (Phase::Rolling, 25, false, [Busy(12), Busy(12)], 0),
        (Phase::Rolling, 88, false, [Busy(12), Busy(12)], 100),
        (Phase::Rolling, 25, false, [Free, Busy(1)], 0),
        (Phase::Rolling, 25, false, [Busy(1), Free], 100),
        (Phase::Rolling, 25, false, [Busy(99), Unavailable], 0),
        (Phase::Rolling, 25, true, [Free, Busy(9)], 25),
        (Phase::Rolling, 25, true, [Busy(1), Free], 100),
        (Phase::Rolling, 100, false, [Free, Busy(9)], 100),
        (Phase::Canary, 25, false, [Free, Busy(9)], 25),
        (Phase::Canary, 25, false, [Busy(9), Free], 25),
    ];
    for (phase, weight, has_thresholds, loads, expected) in cases {
        let mut spec = spec(&["a"], &[("/x", &[0])]);
        Arc::make_mut(&mut spec).rollout.thresholds.max_errors = has_thresholds.then_some(100);
        let deployment = |revision, phase, weight| Deployment {
            weight,
            ..Deployment::new(Revision(revision), spec.clone(), phase, Vec::new())
        };
        let table = new_table(vec![
            deployment(1, Phase::Serving, 100 - weight),
            deployment(2, phase.clone(), weight),
        ]);
        let routes = table.find("/x").unwrap();
        let load_of = |route: &Route| loads[route.first_stage.revision.0 as usize - 1];
        let selected = (0..100).filter_map(|_| routes.select_next(&HeaderMap::new(), |_| true, load_of));
        let count = selected.filter(|route| route.first_stage == key(2, 0)).count();
        assert_eq!(count, expected, "{phase:?} {weight} {has_thresholds} {loads:?}");
    }
}
