//! Tests manifests as people write them: other spellings, likely mistakes, and files beyond the limits.

use super::*;

const START: &str = "pipeline: echo\nstages:\n  - name: a\n    worker: server:Echo\n";

fn parse(rest: &str) -> Result<Manifest, ManifestError> {
    Manifest::parse(&format!("{START}{rest}\n"), "p.yaml", Path::new("/srv"))
}

fn error(rest: &str) -> String {
    parse(rest).unwrap_err().to_string()
}

#[test]
fn other_spellings_give_the_same_pipeline() {
    for (other, usual) in [
        ("    memory: 1.1GiB", "    memory: 1181116006"),
        ("    memory: 4Gi", "    memory: 4GiB"),
        ("    memory: 512Mi", "    memory: 512MiB"),
        ("    memory: 10mb", "    memory: 10MB"),
        ("    memory: 2G", "    memory: 2GB"),
        ("    memory: 1TiB", "    memory: 1024GiB"),
        ("timeout: 1h30m", "timeout: 90m"),
        ("timeout: 1d", "timeout: 24h"),
        ("timeout: .5s", "timeout: 500ms"),
        ("timeout: 30sec", "timeout: 30s"),
        ("    cpus: .5", "    cpus: 0.5"),
        ("    cpus: 500m", "    cpus: 0.5"),
        ("    replicas: \"2\"", "    replicas: 2"),
        ("    replicas: 2.0", "    replicas: 2"),
        ("    delivery: Retry", "    delivery: retry"),
        ("    delivery: at-most-once", "    delivery: at_most_once"),
        ("keys: Required", "keys: required"),
        ("rollout: {max_parallel: All}", "rollout: {max_parallel: all}"),
        (
            "routes: [{path: /s, methods: [get]}]",
            "routes: [{path: /s, methods: [GET]}]",
        ),
        (
            "routes: [{path: /s, methods: GET}]",
            "routes: [{path: /s, methods: [GET]}]",
        ),
        (
            "routes: [{path: /s, methods: 'GET, HEAD, post'}]",
            "routes: [{path: /s, methods: [GET, POST]}]",
        ),
        (
            "routes: [{path: /s, stages: a, public: yes}]",
            "routes: [{path: /s, public: true}]",
        ),
        ("requirements: [\"a\\t==1\"]", "requirements: [a ==1]"),
        ("---", ""),
        ("...\n---\n# end", ""),
        (&"    # comment\n".repeat(100), ""),
        ("    labels: {zone: a}", "    node_selector: {zone: a}"),
        (
            "rollout: {bounds: {max_p99: 1s}}",
            "rollout: {thresholds: {max_p99: 1s}}",
        ),
    ] {
        let manifest = parse(other).unwrap_or_else(|error| panic!("{other}: {error}"));
        assert_eq!(manifest.spec, parse(usual).unwrap().spec, "{other}");
        assert_eq!(manifest.warnings, [""; 0], "{other}");
    }
}

#[test]
fn ambiguous_forms_are_errors_that_show_the_right_one() {
    for (text, expected) in [
        (
            "    memory: 512m",
            "p.yaml:5:13: stages[0].memory: expected MiB or MB, because",
        ),
        (
            "    engine: |\n      a #1 \u{fdd0}",
            "p.yaml:6:7: the value is not UTF-8",
        ),
        ("    cpus: 0,5", "p.yaml:5:11: stages[0].cpus: expected no comma"),
        (
            "    env: [A=hidden]",
            "p.yaml:5:11: stages[0].env[0]: expected a map such as {NAME: value}, found NAME=value",
        ),
        (
            "---\npipeline: other",
            "p.yaml:6:1: expected one pipeline, found a second document",
        ),
        (
            "rollout: {bounds: {p99: 1s}}",
            "p.yaml:5:20: rollout.bounds.p99: unknown key",
        ),
        (
            "    labels: {}\n    node_selector: {}",
            "p.yaml:5:5: stages[0].labels: same key as node_selector",
        ),
    ] {
        assert!(error(text).starts_with(expected), "{}", error(text));
    }
}

#[test]
fn likely_mistakes_keep_their_meaning_and_cause_a_warning() {
    for (text, place, fix) in [
        (
            "    env: [{name: A, value: hidden}]",
            "5:10: stages[0].env",
            "write {A: VALUE} instead",
        ),
        (
            "    env: {HF_TOKEN: \"${HF_TOKEN}\"}",
            "5:10: stages[0].env",
            "`--worker-env HF_TOKEN`",
        ),
        (
            "    env: [{CACHE: $HOME/hidden}]",
            "5:10: stages[0].env",
            "`--worker-env CACHE`",
        ),
        (
            "    memory: 512",
            "5:13: stages[0].memory",
            "as in 512MiB or 512GiB",
        ),
        (
            "max_request_size: 20",
            "5:19: max_request_size",
            "as in 20MiB or 20GiB",
        ),
        (
            "requirements: [numpy>=1.0,<2]",
            "5:15: requirements",
            "as in [\"numpy>=1.0,<2\"]",
        ),
    ] {
        let warnings = parse(text).unwrap().warnings;
        let [warning] = &warnings[..] else {
            panic!("{text}: {warnings:?}");
        };
        assert!(
            warning.starts_with(&format!("p.yaml:{place}: ")) && warning.ends_with(fix),
            "{warning}"
        );
        assert!(!warning.contains("hidden"), "{warning}");
    }
    assert_eq!(parse("    memory: 512").unwrap().spec.stages[0].needs.memory, 512);
    assert_eq!(
        parse("    memory: 512B\n    env: {A: pa$$word, B: $2b$12}")
            .unwrap()
            .warnings,
        [""; 0]
    );
    let two_variables = error("    env: [{name: A, value: b}, {name: C, value: d}]");
    assert!(
        two_variables.ends_with("write {A: VALUE} instead"),
        "{two_variables}"
    );
}

#[test]
fn all_stages_may_merge_one_anchor() {
    let stages: String = (2..256)
        .map(|n| format!("  - {{<<: *b, name: s{n}}}\n"))
        .collect();
    let manifest = parse(&format!(
        "  - &b {{name: b, worker: 'm:C', replicas: 3}}\n{stages}"
    ))
    .unwrap();
    assert_eq!(
        (manifest.spec.stages.len(), manifest.spec.stages[255].replicas),
        (256, 3)
    );
}

#[test]
fn errors_beyond_the_limits_are_short() {
    let keys: String = (0..20_000).map(|n| format!("key{n}: 1\n")).collect();
    let copies: String = (1..12)
        .map(|n| format!("l{n}: &l{n} [{}]\n", format!("*l{},", n - 1).repeat(9)))
        .collect();
    for (text, end) in [
        (keys, "p.yaml: further problems are not shown"),
        (
            format!("l0: &l0 [a]\n{copies}"),
            "limits breached: Nodes { nodes: 50001 }",
        ),
        (
            format!("    replicas: 4000\n    env: {{A: {}}}", "x".repeat(100_000)),
            "into files of the code",
        ),
        (format!("requirements: [{}]", "x".repeat(100_000)), "xx..."),
        (
            "  - {name: b, worker: 'm:C', replicas: 4096, env: {}}\n".repeat(1000),
            "256 stages, found 1001",
        ),
    ] {
        let error = error(&text);
        assert!(error.ends_with(end) && error.len() < 8000, "{error:.600}");
    }
}

#[test]
fn errors_name_spaces_that_yaml_does_not_know() {
    for (line, code) in [
        ("timeout:\u{a0}3s", "U+00A0"),
        ("\u{a0}\u{a0}\u{a0}\u{a0}replicas: 2", "U+00A0"),
        ("  -\u{3000}name: b", "U+3000"),
    ] {
        let error = error(line);
        assert!(
            error.contains(&format!("p.yaml:5: YAML does not take {code}")),
            "{error}"
        );
    }
    assert!(!error("unknown: a\u{a0}b").contains("U+00A0"));
}

#[test]
fn habits_from_other_tools_get_a_fix() {
    for (line, fix) in [
        (
            "routes: [{path: '/items/{id}'}]",
            "end the path before the parameter",
        ),
        (
            "    resources: {limits: {cpu: 1}}",
            "set `gpus`, `cpus` and `memory`",
        ),
        ("    accelerator: gpu", "write `gpus: 1`"),
    ] {
        let found = problems(&format!("{SMALLEST}{line}\n")).join("\n");
        assert!(found.contains(fix), "{found}");
    }
}
