//! The metrics of dispatchers.

use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Waker};
use std::time::Duration;

use mosec_telemetry::{MetricsRegistry, render};
use mosec_types::spec::Batching;
use mosec_types::{ErrorCode, Revision, SpanKind, StageIndex, StageKey};
use tokio::sync::oneshot;

use crate::dispatcher::tests::{Kept, echo, request, spec};
use crate::policy::retry::FailureCause;
use crate::*;

const LABELS: &str = "{pipeline=\"p\",stage=\"S_0\"}";

struct Bench {
    registry: MetricsRegistry,
    metrics: DispatchMetrics,
    target: Arc<Kept>,
}

impl Bench {
    fn new() -> Self {
        let registry = MetricsRegistry::default();
        Self {
            metrics: DispatchMetrics::new(&registry).unwrap(),
            registry,
            target: Arc::default(),
        }
    }

    /// Creates a dispatcher for one revision of one stage, with a capacity of ten requests.
    fn dispatcher(&self, revision: u64, grace: Duration) -> Arc<Dispatcher> {
        let key = StageKey {
            revision: Revision(revision),
            stage: StageIndex(0),
        };
        let mut config = StageConfig::of(&spec(1, &[], &[&[0]]), key, grace).unwrap();
        config.capacity = 10;
        config.limits.max_requests = revision as usize;
        Dispatcher::new(config, &self.metrics)
    }

    /// Creates a dispatcher whose batches of up to nine requests wait for two seconds.
    fn slow_dispatcher(&self, batching: Batching) -> Arc<Dispatcher> {
        let mut config = self.dispatcher(9, Duration::from_secs(60)).config().clone();
        config.limits.max_wait = Duration::from_secs(2);
        config.limits.batching = batching;
        Dispatcher::new(config, &self.metrics)
    }

    fn window(&self, dispatcher: &Dispatcher, replicas: u32, limit: u32) {
        let target: Arc<dyn Target> = self.target.clone();
        dispatcher.set_target(
            TargetId(0),
            &target,
            Window {
                replicas,
                limit,
                offer: None,
                is_shared: false,
            },
        );
    }

    fn page(&self) -> String {
        render(&[&self.registry])
    }

    /// Returns the number of requests that the stage has rejected for this reason.
    fn rejected(&self, reason: &str) -> Option<f64> {
        self.series(&format!(
            "rejected_total{{pipeline=\"p\",reason=\"{reason}\",stage=\"S_0\"}}"
        ))
    }

    /// Returns the value of a metric of the stage.
    fn value(&self, name: &str) -> Option<f64> {
        self.series(&format!("{name}{LABELS}"))
    }

    fn series(&self, series: &str) -> Option<f64> {
        let start = format!("mosec_dispatch_{series} ");
        let page = self.page();
        let line = page.lines().find_map(|line| line.strip_prefix(&start));
        line.map(|value| value.parse().unwrap())
    }
}

fn submit(dispatcher: &Dispatcher, id: u64) -> oneshot::Receiver<Outcome> {
    let (responder, outcome) = oneshot::channel();
    dispatcher.submit(Request {
        traced: true,
        ..request(id, responder)
    });
    outcome
}

#[tokio::test(start_paused = true)]
async fn metrics_are_sums_over_the_revisions_of_a_stage() {
    let bench = Bench::new();
    let old = bench.dispatcher(1, Duration::from_secs(1));
    let new = bench.dispatcher(2, Duration::from_secs(1));
    bench.window(&old, 1, 2);
    let _outcomes: Vec<_> = (0..3).map(|id| submit(&old, id)).collect();
    let _waits = submit(&new, 3);
    bench.window(&new, 0, 5);
    let found = |names: [&str; 7]| names.map(|name| bench.value(name).unwrap());
    let names = [
        "queue_requests",
        "queue_used_requests",
        "queue_limit_requests",
        "batch_limit_requests",
        "in_flight_batches",
        "credits",
        "batches_total",
    ];
    // The first revision has one running request, one that was sent ahead and one in its queue. The request of the second
    // revision waits for a replica.
    assert_eq!(found(names), [2.0, 3.0, 20.0, 2.0, 2.0, 0.0, 2.0]);
    old.migrate_queued();
    bench.window(&old, 1, 5);
    assert_eq!(
        found(names),
        [1.0, 1.0, 10.0, 2.0, 3.0, 2.0, 3.0],
        "the replaced revision accepts no requests"
    );
}

/// Sends returned requests to another revision.
struct Resending;

impl ResponseSink for Resending {
    fn respond(self: Box<Self>, _: Outcome) {}

    fn is_wanted(&self) -> bool {
        true
    }

    fn can_resend(&self) -> bool {
        true
    }
}

#[tokio::test(start_paused = true)]
async fn retries_and_migrated_requests_are_counted() {
    let bench = Bench::new();
    let dispatcher = bench.dispatcher(2, Duration::from_secs(1));
    bench.window(&dispatcher, 9, 9);
    let found = || ["retries_total", "migrated_total"].map(|name| bench.value(name).unwrap());
    let return_all = |cause| {
        for batch in bench.target.take() {
            batch.owner.return_requests(batch.requests, cause);
        }
    };
    let _outcomes = [1, 2].map(|id| submit(&dispatcher, id));
    return_all(FailureCause::Rejected);
    assert_eq!(found(), [0.0, 0.0], "the requests had not started");
    tokio::time::sleep(Duration::from_millis(50)).await;
    return_all(FailureCause::Worker);
    assert_eq!(found(), [2.0, 0.0]);
    let (responder, _) = oneshot::channel();
    dispatcher.submit(Request {
        responder: Responder::new(Resending),
        ..request(3, responder)
    });
    dispatcher.migrate_queued();
    return_all(FailureCause::Link);
    assert_eq!(found(), [4.0, 1.0], "the third request moves to another revision");
    dispatcher.close(ErrorCode::Draining);
    return_all(FailureCause::Link);
    assert_eq!(found(), [4.0, 1.0], "the other requests fail");
}

#[tokio::test(start_paused = true)]
async fn a_queue_rejects_requests_when_its_limit_is_used() {
    let bench = Bench::new();
    let dispatcher = bench.dispatcher(1, Duration::from_secs(1));
    bench.window(&dispatcher, 1, 7);
    let found = || {
        let names = ["queue_requests", "queue_used_requests", "queue_limit_requests"];
        names.map(|name| bench.value(name).unwrap())
    };
    let mut outcomes = Vec::new();
    // One request runs, and six are sent ahead.
    for id in 0..10 {
        outcomes.push(submit(&dispatcher, id));
    }
    assert_eq!(
        (found(), dispatcher.check_admission(&Default::default())),
        ([3.0, 9.0, 10.0], None)
    );
    outcomes.push(submit(&dispatcher, 10));
    let full = Some(ErrorCode::QueueFull);
    assert_eq!(
        (found(), dispatcher.check_admission(&Default::default())),
        ([4.0, 10.0, 10.0], full)
    );
}

#[tokio::test(start_paused = true)]
async fn a_rejection_by_a_replaced_revision_is_counted_once() {
    let bench = Bench::new();
    let dispatcher = bench.dispatcher(1, Duration::from_secs(1));
    dispatcher.migrate_queued();
    assert_eq!(
        dispatcher.check_admission(&Default::default()),
        Some(ErrorCode::Draining)
    );
    let _outcome = submit(&dispatcher, 1);
    assert_eq!(bench.rejected("draining"), Some(1.0));
}

#[tokio::test(start_paused = true)]
async fn a_closed_dispatcher_counts_all_rejections() {
    let bench = Bench::new();
    let dispatcher = bench.dispatcher(1, Duration::from_secs(1));
    dispatcher.close(ErrorCode::Draining);
    let mut outcomes = vec![submit(&dispatcher, 1)];
    let mut another = |id| {
        let (responder, outcome) = oneshot::channel();
        outcomes.push(outcome);
        request(id, responder)
    };
    let credit: UpstreamCredit = Arc::new(());
    dispatcher.submit_processed(vec![another(2)], Some(&credit));
    dispatcher.submit_processed(vec![another(3)], None);
    assert!(dispatcher.resubmit(another(4)).is_some());
    assert_eq!(bench.rejected("draining"), Some(4.0));
}

#[tokio::test(start_paused = true)]
async fn metrics_are_removed_with_the_last_dispatcher_of_a_stage() {
    let bench = Bench::new();
    let before = bench.page();
    for _ in 0..2 {
        let old = bench.dispatcher(1, Duration::ZERO);
        let new = bench.dispatcher(2, Duration::from_secs(1));
        bench.window(&new, 1, 1);
        let outcome = submit(&new, 1);
        bench.target.take().into_iter().for_each(echo);
        outcome.await.unwrap();
        let rejected = || ["queue_full", "no_replica", "draining"].map(|reason| bench.rejected(reason));
        assert_eq!(rejected(), [Some(0.0); 3], "before the first rejection");
        assert_eq!(
            old.check_admission(&Default::default()),
            Some(ErrorCode::NoReplica)
        );
        assert_eq!(rejected(), [Some(0.0), Some(1.0), Some(0.0)]);
        drop(old);
        // Its timer releases it within a second.
        tokio::time::sleep(Duration::from_secs(2)).await;
        assert_eq!(
            bench.value("batches_total"),
            Some(1.0),
            "the other dispatcher remains"
        );
        assert_eq!(bench.value("queue_limit_requests"), Some(10.0));
        drop(new);
        tokio::time::sleep(Duration::from_secs(2)).await;
        assert_eq!(bench.page(), before, "the counters start from zero");
    }
}

#[tokio::test(start_paused = true)]
async fn a_batch_waits_for_others_only_while_a_replica_is_free() {
    let bench = Bench::new();
    let dispatcher = bench.slow_dispatcher(Batching::Window);
    let _first = submit(&dispatcher, 1);
    tokio::time::sleep(Duration::from_millis(500)).await;
    // From now on, a replica is free.
    bench.window(&dispatcher, 1, 1);
    let _second = submit(&dispatcher, 2);
    tokio::time::sleep(Duration::from_secs(2)).await;
    let batch = bench.target.take().remove(0);
    // `max_wait` counts from the arrival of the first request. The second one only waits for the rest of this time.
    let expected = [
        vec![(SpanKind::Queue, 5), (SpanKind::Batch, 15)],
        vec![(SpanKind::Queue, 0), (SpanKind::Batch, 15)],
    ];
    assert_eq!(tenths(batch), expected);
    assert_waits(&bench, [3.5, 1.5]);
}

#[tokio::test(start_paused = true)]
async fn time_without_a_free_replica_counts_as_time_in_the_queue() {
    let bench = Bench::new();
    let dispatcher = bench.slow_dispatcher(Batching::Window);
    let _outcome = submit(&dispatcher, 1);
    // A replica is free, fails, and is free again for the last half second.
    for replicas in [1, 0, 1] {
        tokio::time::sleep(Duration::from_millis(500)).await;
        bench.window(&dispatcher, replicas, 1);
    }
    tokio::time::sleep(Duration::from_secs(1)).await;
    let expected = [vec![(SpanKind::Queue, 15), (SpanKind::Batch, 5)]];
    assert_eq!(tenths(bench.target.take().remove(0)), expected);
    assert_waits(&bench, [2.0, 0.5]);
}

#[tokio::test(start_paused = true)]
async fn a_batch_that_is_sent_ahead_has_waited_for_a_replica() {
    let bench = Bench::new();
    let dispatcher = bench.slow_dispatcher(Batching::Adaptive);
    bench.window(&dispatcher, 1, 2);
    let _outcomes = [1, 2].map(|id| submit(&dispatcher, id));
    tokio::time::sleep(Duration::from_millis(2500)).await;
    let mut batches = bench.target.take();
    // The first request found a free replica.
    assert_eq!(tenths(batches.remove(1)), [vec![(SpanKind::Queue, 20)]]);
    assert_waits(&bench, [2.0, 0.0]);
}

#[tokio::test(start_paused = true)]
async fn a_batch_of_cancelled_requests_is_not_counted() {
    let bench = Bench::new();
    let dispatcher = bench.slow_dispatcher(Batching::Adaptive);
    drop(submit(&dispatcher, 1));
    bench.window(&dispatcher, 1, 1);
    assert_eq!(dispatcher.queued(), 0);
    assert_eq!(bench.value("batches_total"), Some(0.0));
    assert_eq!(bench.value("batch_wait_seconds_count"), None);
}

#[tokio::test(start_paused = true)]
async fn a_batch_has_waited_since_its_oldest_request_arrived() {
    let bench = Bench::new();
    let mut config = bench.slow_dispatcher(Batching::Window).config().clone();
    // Each request has its own batch.
    config.limits.max_bytes = 1;
    let dispatcher = Dispatcher::new(config, &bench.metrics);
    bench.window(&dispatcher, 1, 1);
    let first = submit(&dispatcher, 1);
    tokio::time::sleep(Duration::from_millis(500)).await;
    let _second = submit(&dispatcher, 2);
    pass(Duration::from_secs(2));
    drop(first);
    // `max_wait` has passed for both requests.
    bench.window(&dispatcher, 1, 1);
    let expected = [vec![(SpanKind::Queue, 0), (SpanKind::Batch, 20)]];
    assert_eq!(tenths(bench.target.take().remove(0)), expected);
    assert_waits(&bench, [2.0, 2.0]);
}

/// Advances the clock before any task runs.
fn pass(time: Duration) {
    let mut context = Context::from_waker(Waker::noop());
    let advance = pin!(tokio::time::advance(time));
    assert!(advance.poll(&mut context).is_pending());
}

/// Returns the spans of a batch's requests, in tenths of a second.
fn tenths(batch: DispatchedBatch) -> Vec<Vec<(SpanKind, u32)>> {
    let of_request = |request: &Request| {
        let spans = request.spans.iter();
        spans.map(|span| (span.kind, span.micros / 100_000)).collect()
    };
    batch.requests.iter().map(of_request).collect()
}

/// `expected`: total seconds for which requests were queued, and for which batches waited for further requests.
fn assert_waits(bench: &Bench, expected: [f64; 2]) {
    let sums = ["queue_wait_seconds_sum", "batch_wait_seconds_sum"].map(|name| bench.value(name).unwrap());
    for (found, expected) in sums.into_iter().zip(expected) {
        assert!((found - expected).abs() < 0.01, "{sums:?}");
    }
}
