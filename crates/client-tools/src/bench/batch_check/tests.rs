//! Runs `cases.json`, which python-worker/tests/test_batch_check_rules.py also runs.

use mosec_types::route_settings::StageSettings;
use proptest::prelude::*;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use super::answers::{Answer, decode};
use super::send::plan_bursts;
use super::sharing::{Burst, Sharing, Trace, count_sharing};
use super::verdict::{Observations, Rules, Verdict, judge};

fn cases<T: DeserializeOwned>(group: &str) -> Vec<T> {
    let mut all: Value = serde_json::from_str(include_str!("cases.json")).unwrap();
    serde_json::from_value(all[group].take()).unwrap()
}

/// `values`: one for each sample, again and again. An object with `$error` stands for a failure.
fn to_answers(values: &[Value], samples: usize) -> Vec<Answer> {
    let answer = |(index, value): (usize, &Value)| Answer {
        sample: index % samples,
        value: value.clone(),
        error: value["$error"].as_str().map(Into::into),
    };
    values.iter().enumerate().map(answer).collect()
}

fn observations(alone: &[Value], together: &[Value], shared: &[usize]) -> Observations {
    let sharing = |&shared| Sharing {
        stage: "model".into(),
        shared,
        requests: 80,
    };
    Observations {
        names: (1..=together.len())
            .map(|number| format!("sample {number}"))
            .collect(),
        alone: to_answers(alone, together.len()),
        together: vec![to_answers(together, together.len())],
        sharing: shared.iter().map(sharing).collect(),
    }
}

#[test]
fn answers_get_their_verdict_and_words() {
    #[derive(Deserialize)]
    struct Case {
        name: String,
        alone: Vec<Value>,
        together: Vec<Value>,
        shared: Option<Vec<usize>>,
        tolerance: Option<f64>,
        #[serde(default)]
        ignore: Vec<String>,
        report: Value,
    }
    for case in cases::<Case>("verdicts") {
        let seen = observations(&case.alone, &case.together, &case.shared.unwrap_or(vec![80]));
        let rules = Rules {
            tolerance: case.tolerance.unwrap_or(0.05),
            ignore: case.ignore,
        };
        assert_eq!(json!(judge(seen, &rules)), case.report, "{}", case.name);
    }
}

#[test]
fn bodies_are_decoded() {
    #[derive(Deserialize)]
    struct Case {
        content_type: String,
        text: Option<String>,
        hex: Option<String>,
        value: Value,
    }
    for case in cases::<Case>("bodies") {
        let body = match case.text {
            Some(text) => text.into_bytes(),
            None => hex::decode(case.hex.unwrap()).unwrap(),
        };
        assert_eq!(decode(&case.content_type, &body), case.value);
    }
}

#[test]
fn only_real_batches_count() {
    #[derive(Deserialize)]
    struct Case {
        name: String,
        stages: Option<Vec<Value>>,
        traces: Vec<(usize, String, f64)>,
        #[serde(default)]
        metrics: [Vec<String>; 2],
        shared: Vec<(String, usize)>,
    }
    let to_stage = |changes: Value| -> StageSettings {
        let mut stage = json!({
            "replicas": 1, "max_batch_size": 1, "max_wait_ms": 1, "batching": "adaptive", "timeout_ms": 1,
            "is_engine": false, "has_calls": false, "has_one_env": true,
        });
        let changes = changes.as_object().unwrap().clone();
        stage.as_object_mut().unwrap().extend(changes);
        serde_json::from_value(stage).unwrap()
    };
    let to_trace = |(sample, timing, stream_ms)| Trace {
        sample,
        timing,
        stream_ms,
    };
    for case in cases::<Case>("sharing") {
        let stages = case
            .stages
            .map(|stages| Vec::from_iter(stages.into_iter().map(to_stage)));
        let traces = case.traces.into_iter().map(to_trace).collect();
        let [before, after] = case.metrics.map(|lines| lines.join("\n"));
        let found = count_sharing(
            stages.as_deref(),
            &[Burst { traces, ms: 10.0 }],
            [&before, &after],
        );
        let found: Vec<_> = found.into_iter().map(|it| (it.stage, it.shared)).collect();
        assert_eq!(found, case.shared, "{}", case.name);
    }
}

#[test]
fn deep_msgpack_is_binary_data() {
    let body = [vec![0x91; 100_000], vec![0]].concat();
    assert!(decode("application/msgpack", &body).is_string());
}

proptest! {
    #![proptest_config(ProptestConfig {
        cases: 64,
        rng_seed: proptest::test_runner::RngSeed::Fixed(0),
        ..ProptestConfig::default()
    })]

    #[test]
    fn each_order_has_every_sample_in_full_bursts(samples in 2..100usize, concurrency in 2..40usize) {
        let bursts = plan_bursts(samples, concurrency);
        prop_assert!(bursts.iter().all(|burst| burst.len() == concurrency));
        for order in bursts.chunks(bursts.len() / 5) {
            let order = order.concat();
            prop_assert!((0..samples).all(|sample| order.contains(&sample)));
        }
    }

    #[test]
    fn rounding_passes_and_a_swap_does_not(vector in prop::collection::vec(-100.0..100.0f64, 1..50), error in -0.002..0.002f64) {
        let scaled = |factor: f64| Value::from_iter([&[1.0], &vector[..]].concat().iter().map(|number| number * factor));
        let alone = [scaled(1.0), scaled(-1.0)];
        let rules = Rules { tolerance: 0.05, ignore: Vec::new() };
        let verdict = |together: [Value; 2]| judge(observations(&alone, &together, &[80]), &rules).verdict;
        prop_assert_eq!(verdict([scaled(1.0 + error), scaled(error - 1.0)]), Verdict::Same);
        prop_assert_eq!(verdict([scaled(error - 1.0), scaled(1.0 + error)]), Verdict::Different);
    }

    #[test]
    fn special_numbers_stay_in_texts(text in r#"(["\\é ]|NaN|-Infinity){0,8}"#) {
        let body = format!("[{}, NaN]", json!(text));
        prop_assert_eq!(decode("", body.as_bytes()), json!([text, "NaN"]));
    }
}
