//! Tests the validation of calls, and compares the graph with a transitive closure.

use proptest::prelude::*;

use super::*;
use crate::feature::Feature;
use crate::spec::{EngineSpec, RouteSpec};

const STAGES: u16 = 6;

/// Returns a pipeline with the stages `s0` to `s5`, and the routes `/0`, `/1` and so on.
fn graph(routes: &[Vec<u16>], calls: &[(u16, u16)]) -> PipelineSpec {
    let mut spec = crate::spec::tests::spec();
    spec.stages = Vec::from_iter((0..STAGES).map(|index| StageSpec::new(format!("s{index}"), "m", "C")));
    let route = |(index, stages): (usize, &Vec<u16>)| RouteSpec {
        path: format!("/{index}"),
        stages: stages.iter().copied().map(StageIndex).collect(),
        ..RouteSpec::default()
    };
    spec.routes = routes.iter().enumerate().map(route).collect();
    for &(caller, callee) in calls {
        let stage = &mut spec.stages[usize::from(caller)];
        stage.calls.insert(format!("to_{callee}"), StageIndex(callee));
        stage.max_concurrency = Some(1);
    }
    spec
}

#[test]
fn a_diamond_is_valid_and_requires_the_feature() {
    let routes = [vec![4, 0], vec![3, 5], vec![5, 3]];
    let spec = graph(&routes, &[(0, 1), (0, 2), (1, 3), (2, 3)]);
    assert_eq!(spec.validate(), Ok(()));
    assert_eq!(Feature::names_required_by(&spec), ["calls".into()].into());
    assert!(Feature::needed_by(&graph(&routes, &[])).is_empty());
}

#[test]
fn errors_show_the_cycle_and_a_fix() {
    for (routes, calls, expected) in [
        (vec![vec![0]], vec![(0, 0)], r#"because "s0" calls "s0": remove"#),
        (
            vec![vec![0]],
            vec![(0, 1), (1, 2), (2, 1)],
            r#"because "s1" calls "s2", and "s2" calls "s1": remove"#,
        ),
        (
            vec![vec![0, 1]],
            vec![(1, 0)],
            r#""s1" calls "s0", and "s0" precedes "s1" on the route "/0": take "s0""#,
        ),
        (
            vec![vec![0, 1], vec![1, 2]],
            vec![(2, 0)],
            r#""/0", and "s1" precedes "s2" on the route "/1""#,
        ),
    ] {
        let error = graph(&routes, &calls).validate().unwrap_err();
        assert!(
            error.path.ends_with(".calls") && error.problem.contains(expected),
            "{error}"
        );
    }
}

#[test]
fn invalid_callers_and_callees_are_rejected() {
    type Edit = fn(&mut [StageSpec]);
    let cases: &[(&str, Edit)] = &[
        ("calls: stage 9 does not", |s| {
            s[0].calls = [("a".into(), StageIndex(9))].into()
        }),
        ("calls: expected names", |s| {
            s[0].calls = [("a-b".into(), StageIndex(1))].into()
        }),
        ("calls: expected at most", |s| {
            s[0].calls
                .extend((0..256).map(|n| (format!("a{n}"), StageIndex(1))))
        }),
        ("is also in `args`", |s| s[0].args = Some(r#"{"to_1": 1}"#.into())),
        ("calls: only applies", |s| {
            s[0].engine = Some(EngineSpec::new("serve {port}"))
        }),
        ("max_concurrency: expected", |s| s[0].max_concurrency = None),
        ("SSEWorker", |s| s[1].streaming = true),
        ("stages[0].delivery", |s| s[1].delivery = Delivery::AtMostOnce),
    ];
    for (expected, edit) in cases {
        let mut spec = graph(&[vec![0]], &[(0, 1)]);
        edit(&mut spec.stages);
        let error = spec.validate().unwrap_err().to_string();
        assert!(error.contains(expected), "{error}");
    }
}

#[test]
fn the_timeout_of_requests_does_not_limit_a_callee() {
    let mut spec = graph(&[vec![0]], &[(0, 1)]);
    spec.stages[1].timeout = spec.timeout * 2;
    assert_eq!(spec.stages_with_unused_timeout().count(), 0);
}

/// Returns the pairs of stages that zero or more `edges` connect (Warshall's algorithm).
fn closure(edges: impl Iterator<Item = (StageIndex, StageIndex)>) -> BTreeSet<(u16, u16)> {
    let mut pairs: BTreeSet<_> = edges.map(|(from, to)| (from.0, to.0)).collect();
    for via in 0..STAGES {
        pairs.insert((via, via));
        for (from, to) in (0..STAGES * STAGES).map(|pair| (pair / STAGES, pair % STAGES)) {
            if pairs.contains(&(from, via)) && pairs.contains(&(via, to)) {
                pairs.insert((from, to));
            }
        }
    }
    pairs
}

fn graphs() -> impl Strategy<Value = PipelineSpec> {
    let route = prop::sample::subsequence(Vec::from_iter(0..STAGES), 1..4).prop_shuffle();
    let calls = prop::collection::vec((0..STAGES, 0..STAGES), 0..5);
    (prop::collection::vec(route, 1..4), calls).prop_map(|(routes, calls)| graph(&routes, &calls))
}

proptest! {
    #[test]
    fn a_cycle_is_found_exactly_if_a_callee_leads_to_its_caller(spec in graphs()) {
        let leads = closure(spec.edges());
        let has_cycle = spec.calls().any(|(caller, callee)| leads.contains(&(callee.0, caller.0)));
        prop_assert_eq!(spec.find_cycle().is_some(), has_cycle);
        if let Some(cycle) = spec.find_cycle() {
            prop_assert_eq!(cycle.first(), cycle.last());
            prop_assert!(spec.calls().any(|call| call == (cycle[0], cycle[1])));
            prop_assert!(cycle.windows(2).all(|pair| spec.edges().any(|edge| edge == (pair[0], pair[1]))));
        }
    }

    #[test]
    fn callees_and_upstream_stages_follow_all_calls(spec in graphs(), a in 0..STAGES, b in 0..STAGES) {
        let calls = closure(spec.calls());
        prop_assert_eq!(spec.with_callees(&[StageIndex(a)]).contains(&StageIndex(b)), calls.contains(&(a, b)));
        let later = spec.routes.iter().flat_map(|route| route.stages.iter().skip_while(|stage| stage.0 != a).skip(1));
        let is_upstream = later.chain(spec.stages[usize::from(a)].calls.values()).any(|next| calls.contains(&(next.0, b)));
        prop_assert_eq!(spec.upstream_stages(StageIndex(b)).contains(&StageIndex(a)), is_upstream);
    }

    #[test]
    fn only_declared_callees_have_a_call_route(spec in graphs()) {
        let found = BTreeSet::from_iter((0..20).map(RouteIndex).filter_map(|route| Some((route, spec.callee_of(route)?))));
        prop_assert!(found.iter().all(|(route, _)| spec.route(*route).is_none()));
        prop_assert_eq!(found, BTreeSet::from_iter(spec.calls().map(|(_, callee)| (spec.call_route(callee), callee))));
    }
}

#[test]
fn each_caller_whose_default_cannot_fill_a_callee_is_named() {
    let mut spec = crate::spec::tests::spec();
    spec.stages.push(StageSpec::new("model", "m", "C"));
    for (caller, callee) in spec.stages.iter_mut().zip(1..=2) {
        caller.calls.insert("next".into(), StageIndex(callee));
        (caller.max_concurrency, caller.replicas) = (Some(DEFAULT_CALLER_CONCURRENCY), 1);
    }
    spec.stages[2].max_batch_size = 64;
    assert_eq!(spec.describe_narrow_callers().count(), 0);
    spec.stages[2].max_replicas = Some(4);
    let named = spec
        .describe_narrow_callers()
        .filter(|text| text.contains("`max_concurrency` to 256"));
    assert_eq!(named.count(), 2);
    (spec.stages[0].max_concurrency, spec.stages[1].max_replicas) = (Some(8), Some(4));
    assert_eq!(spec.describe_narrow_callers().count(), 0);
}
