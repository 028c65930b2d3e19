use super::*;

const CALLS: &str = "pipeline: p
stages:
  - {name: check, worker: 'm:Check'}
  - {name: answer, worker: 'm:Answer', calls: {find: search, llm: qwen}}
  - {name: search, worker: 'm:Search', calls: {a: embed, b: embed}, max_concurrency: 2}
  - {name: embed, worker: 'm:Embed', timeout: 20s}
  - {name: qwen, engine: 'serve {port}'}
";

#[test]
fn default_routes_leave_out_called_stages() {
    for (routes, path) in [("", "/inference"), ("routes: [{path: /ask}]", "/ask")] {
        let route = parse(&format!("{CALLS}{routes}")).unwrap().routes.remove(0);
        assert_eq!(
            (route.path, route.stages),
            (path.into(), vec![StageIndex(0), StageIndex(1)])
        );
    }
}

#[test]
fn a_caller_gets_concurrency_and_the_time_of_its_callees() {
    let stages = parse(CALLS).unwrap().stages;
    assert_eq!(stages[1].calls["llm"], StageIndex(4));
    assert_eq!(
        [1, 2].map(|index| stages[index].max_concurrency),
        [Some(64), Some(2)]
    );
    assert_eq!([1, 2].map(|index| stages[index].timeout.as_secs()), [626, 23]);
    let stages = parse(&CALLS.replace("max_concurrency: 2", "timeout: 3s"))
        .unwrap()
        .stages;
    assert_eq!([1, 2].map(|index| stages[index].timeout.as_secs()), [606, 3]);
}

#[test]
fn each_mistake_is_reported_once() {
    for (old, new, expected) in [
        (
            "llm: qwen",
            "llm: qwem",
            r#"4:67: stages[1].calls.llm: no stage "qwem", did you mean "qwen"?"#,
        ),
        (
            "{find: search, llm: qwen}",
            "[search, qwen]",
            "stages[1].calls: expected a map",
        ),
        (
            "b: embed",
            "b: answer",
            r#""answer" calls "search", and "search" calls "answer""#,
        ),
        (
            "max_concurrency: 2",
            "max_batch_size: 2",
            "`calls` are not batched",
        ),
        (
            "{port}'",
            "{port}', calls: {a: embed}",
            "stages[4].calls: only applies to workers",
        ),
    ] {
        let found = problems(&CALLS.replace(old, new));
        assert!(
            matches!(&found[..], [only] if only.contains(expected)),
            "{found:?}"
        );
    }
    let found = problems("{pipeline: p, stages: [{name: a, worker: 'm:A', calls: {me: a}}]}");
    assert!(
        matches!(&found[..], [only] if only.contains("cycle")),
        "{found:?}"
    );
}
