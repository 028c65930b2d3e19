use std::time::Duration;

use hyper::StatusCode;
use proptest::prelude::*;
use proptest::test_runner::RngSeed;
use serde_json::{Value, json};

use super::level::{Errors, Level, Tally, Times};
use super::outcome::{Cause, Fault, Streamed, Success};
use super::plan::Plan;
use super::report::Report;
use super::{text, timing};

const DURATION: Duration = Duration::from_secs(5);

fn ms(number: u64) -> Duration {
    Duration::from_millis(number)
}

fn plan(max_p99_ms: Option<u64>) -> Plan {
    Plan {
        concurrency: Vec::new(),
        max_clients: 10_000,
        duration: DURATION,
        max_p99: max_p99_ms.map(ms),
        timeout: None,
    }
}

/// Runs a plan against a service whose latency in milliseconds depends on the number of clients.
fn simulate(plan: &Plan, latency: impl Fn(u32) -> u32) -> Vec<Level> {
    let mut levels = Vec::new();
    while let Some(concurrency) = plan.next_level(&levels) {
        let ms = f64::from(latency(concurrency));
        let latency = Some(Times {
            count: 1000,
            p50_ms: ms,
            p99_ms: ms,
        });
        levels.push(Level {
            concurrency,
            requests: 1000,
            rate: f64::from(concurrency) * 1000.0 / ms,
            latency,
            ..Level::default()
        });
        assert!(levels.len() <= 13);
    }
    levels
}

/// Returns the numbers of clients that were tried, and the best one.
fn search(max_p99_ms: Option<u64>, latency: impl Fn(u32) -> u32) -> (Vec<u32>, Option<u32>) {
    let plan = plan(max_p99_ms);
    let levels = simulate(&plan, latency);
    (
        levels.iter().map(|it| it.concurrency).collect(),
        plan.best(&levels).map(|it| it.concurrency),
    )
}

#[test]
fn the_search_ends_after_the_peak() {
    assert_eq!(
        search(None, |clients| clients.max(4) * 10),
        (vec![1, 2, 4, 8, 16], Some(4))
    );
    assert_eq!(search(Some(5), |clients| clients * 10), (vec![1, 2], None));
    assert_eq!(
        search(Some(64), |clients| 50 + clients),
        (vec![1, 2, 4, 8, 16, 12, 14], Some(14))
    );
    // Only full batches avoid a long window.
    assert_eq!(
        search(Some(20), |clients| if clients < 8 { 108 } else { clients }).1,
        Some(8)
    );
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

    #[test]
    fn any_search_is_short_and_keeps_its_limits(
        latencies in prop::collection::vec(10u32..40, 1..30),
        limit in 10u64..50,
        max_clients in 1u32..3000,
    ) {
        let plan = Plan { max_clients, ..plan(Some(limit)) };
        let report = Report::new(simulate(&plan, |clients| latencies[clients as usize % latencies.len()]), &plan);
        let is_within = |level: &Level| level.limited_p99_ms() <= limit as f64;
        prop_assert!(report.levels.is_sorted_by(|a, b| a.concurrency < b.concurrency && b.concurrency <= max_clients));
        prop_assert_eq!(report.failure().is_none(), report.levels.iter().any(is_within));
        prop_assert!(report.best.iter().all(is_within));
    }
}

/// Counts successes that end at these milliseconds, and were all sent at the start.
fn tally(ends: impl IntoIterator<Item = u64>) -> Tally {
    let mut tally = Tally::new(DURATION);
    for latency in ends.into_iter().map(ms) {
        tally.add_success(
            &Success {
                latency,
                ..Success::default()
            },
            &[],
            latency,
        );
    }
    tally
}

#[test]
fn long_requests_and_stragglers_do_not_distort_the_rate() {
    assert_eq!(tally([8_000, 16_000]).to_level(ms(16_000)).rate, 0.125);
    assert_eq!(tally((1..=500).chain([50_000])).to_level(ms(50_000)).rate, 100.0);
    // Interrupted after a second.
    assert_eq!(tally(1..=100).to_level(ms(1000)).rate, 100.0);
}

#[test]
fn failures_count_neither_for_the_rate_nor_for_the_latency() {
    let rejection = Cause::Status(StatusCode::TOO_MANY_REQUESTS);
    for (cause, count, is_failing) in [
        (Cause::Timeout, 10, false),
        (Cause::Timeout, 11, true),
        (rejection, 1, true),
    ] {
        let mut tally = tally(1..=1000);
        (0..count).for_each(|_| tally.add_fault(&Fault::new(cause, ""), "sample"));
        let level = Level {
            concurrency: 1,
            ..tally.to_level(DURATION)
        };
        let times = level.latency.unwrap();
        assert_eq!(
            (
                level.requests,
                level.rate,
                times.p50_ms.floor(),
                times.p99_ms.floor()
            ),
            (1000 + count, 200.0, 500.0, 990.0)
        );
        assert_eq!(plan(None).next_level(&[level]).is_none(), is_failing);
    }
}

#[test]
fn the_report_divides_the_latency_and_names_its_doubts() {
    let mut tally = Tally::new(DURATION);
    for queue in ["gateway;dur=4, odd;dur=NaN", "queue-1;desc=\"a, é;\";dur=4"] {
        let stream = Some(Streamed {
            first_token: Some(ms(12)),
            tokens: Some(50),
        });
        let mut success = Success {
            head: ms(11),
            latency: ms(31),
            stream,
            ..Success::default()
        };
        let header = format!("total;dur=10, {queue}, worker-1;desc=\"a, é;\";dur=6");
        success
            .headers
            .insert("server-timing", header.as_bytes().try_into().unwrap());
        tally.add_success(&success, &timing::entries_of(&success), DURATION);
    }
    let level = Level {
        concurrency: 1,
        client_busy: 0.9,
        ..tally.to_level(DURATION)
    };
    let text = text::render(&Report::new(vec![level], &plan(Some(15))));
    let expected = "\
CLIENTS  REQUESTS  RATE    P50     P99      TTFT P50  TTFT P99  TOKENS  ERRORS
1        2         0.40/s  31.0ms  31.0ms*  12.0ms    12.0ms*   20.0/s  0

MEAN TIME              1 CLIENT
a, é;: queue           2.00ms
a, é;: worker          6.00ms
rest of the stream     20.0ms
gateway and transport  2.00ms
network and client     1.00ms

Highest load within a TTFT p99 of 15.0ms: 0.40 requests/s with 1 client, TTFT p99 12.0ms*
";
    assert!(text.starts_with(expected), "{text}");
    assert!(
        text.contains("fewer than 100 responses") && text.contains("itself was 90% busy"),
        "{text}"
    );
}

#[test]
fn advice_counts_whole_streams_and_fits_the_place() {
    // One generator is always busy, and three requests wait for it.
    let advice = |pipelines: [Option<&str>; 2], has_calls: bool| {
        let mut tally = Tally::new(DURATION);
        for pipeline in pipelines.repeat(25) {
            let settings = json!({"pipeline": pipeline, "has_rollout": false, "stages": [{
                "name": "a", "replicas": 1, "max_batch_size": 1, "max_concurrency": 1, "max_wait_ms": 10, "timeout_ms": 3000,
                "batching": "window", "is_engine": false, "has_calls": has_calls, "has_one_env": true,
            }]});
            let mut success = Success {
                head: ms(301),
                latency: ms(400),
                stream: Some(Streamed::default()),
                ..Success::default()
            };
            let times = "total;dur=301, queue-1;desc=a;dur=300, worker-1;desc=a;dur=1";
            success.headers.insert("server-timing", times.parse().unwrap());
            success
                .headers
                .insert("mosec-bench", settings.to_string().parse().unwrap());
            tally.add_success(&success, &timing::entries_of(&success), DURATION);
        }
        Report::new(vec![tally.to_level(DURATION)], &plan(None))
            .advice
            .pop()
            .map(|it| it.advice)
    };
    assert_eq!(advice([None; 2], false).unwrap().setting, Some("num"));
    assert_eq!(
        advice([Some("p"); 2], false).unwrap().command.unwrap(),
        "mosectl scale p a=2"
    );
    assert_eq!(advice([Some("p"), Some("q")], false), None);
    assert!(
        advice([None; 2], true)
            .unwrap()
            .remedy
            .contains("the called stage may be the limit")
    );
}

/// Returns a level of a cluster. Each stage has its other settings, and its times in the queue and in the worker.
fn level(concurrency: u32, rate: f64, stages: &[(Value, f64, f64)]) -> Level {
    let (mut settings, mut timing) = (Vec::new(), Vec::new());
    for ((changes, queue, work), name) in stages.iter().zip(["a", "b"]) {
        let mut stage = json!({
            "name": name, "replicas": 1, "max_batch_size": 1, "max_wait_ms": 10, "timeout_ms": 3000,
            "batching": "window", "is_engine": false, "has_calls": false, "has_one_env": true,
        });
        stage
            .as_object_mut()
            .unwrap()
            .extend(changes.as_object().unwrap().clone());
        settings.push(stage);
        timing.extend(
            [("queue-1", *queue), ("worker-1", *work)].map(|(kind, ms)| timing::Part {
                name: kind.into(),
                stage: Some(name.into()),
                ms,
            }),
        );
    }
    let settings = json!({"pipeline": "p", "has_rollout": false, "stages": settings});
    Level {
        concurrency,
        rate,
        timing,
        settings: serde_json::from_value(settings).unwrap(),
        ..tally([1]).to_level(DURATION)
    }
}

fn says(levels: impl Into<Vec<Level>>, words: &str) -> bool {
    text::render(&Report::new(levels.into(), &plan(None))).contains(words)
}

#[test]
fn a_recovery_after_a_dip_is_no_growth() {
    let levels = |last| [(1, 6.58), (2, 5.76), (4, last)].map(|(clients, rate)| level(clients, rate, &[]));
    assert!(!says(levels(6.79), "still grew"));
    assert!(says(levels(8.0), "still grew"));
}

#[test]
fn a_callee_with_a_long_queue_is_named_before_its_caller() {
    let caller = (json!({"has_calls": true, "max_concurrency": 16}), 5000.0, 1400.0);
    assert!(says(
        [level(70, 11.0, &[caller, (json!({}), 1340.0, 30.0)])],
        "Stage b limits"
    ));
}

#[test]
fn a_full_stage_is_named_if_some_clients_get_quick_answers_and_the_others_none() {
    let with_timeouts = |rate| Level {
        errors: vec![Errors {
            cause: Cause::Status(StatusCode::REQUEST_TIMEOUT),
            count: 100,
            first: String::new(),
        }],
        ..level(64, rate, &[(json!({}), 0.0, 10.0), (json!({}), 1.0, 100.0)])
    };
    assert!(says([with_timeouts(10.0)], "Stage b limits"));
    assert!(!says([with_timeouts(2.0)], "limits the pipeline"));
}

#[test]
fn a_blocked_event_loop_gets_no_more_slots() {
    let at =
        |clients, rate, queue, work| level(clients, rate, &[(json!({"max_concurrency": 4}), queue, work)]);
    let alone = || at(1, 20.0, 0.0, 50.0);
    assert!(says([alone(), at(4, 20.0, 0.0, 200.0)], "take turns"));
    assert!(says([alone(), at(16, 20.0, 600.0, 200.0)], "take turns"));
    assert!(says(
        [alone(), at(16, 80.0, 150.0, 50.0)],
        "`max_concurrency` to 16"
    ));
}

#[test]
fn a_result_before_autoscaling_says_so() {
    let levels = |replicas: u32| {
        [level(
            4,
            9.6,
            &[(json!({"replicas": replicas, "max_replicas": 2}), 300.0, 100.0)],
        )]
    };
    assert!(says(levels(1), "had 1 of up to 2 replicas"));
    assert!(!says(levels(2), "Autoscaling may"));
}
