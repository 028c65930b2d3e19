//! A dispatcher with targets that the test controls, in virtual time.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use mosec_types::spec::{Batching, Delivery};
use mosec_types::{
    ErrorCode, PipelineName, PipelineSpec, RequestId, Revision, RouteIndex, RouteSpec, StageIndex, StageKey,
    StageSpec,
};
use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio::time::Instant;

use crate::metrics::Snapshot as _;
use crate::policy::batch::{BatchLimits, DEFAULT_MAX_BYTES};
use crate::policy::queue::EXPIRY_CHECK_INTERVAL;
use crate::policy::retry::FailureCause;
use crate::*;

pub(crate) const DEADLINE: Duration = Duration::from_secs(3);
const WAIT: Duration = Duration::from_millis(10);
pub(crate) const GRACE: Duration = Duration::from_secs(1);

pub(crate) const KEY: StageKey = StageKey {
    revision: Revision(0),
    stage: StageIndex(0),
};

/// Keeps the batches that it receives.
#[derive(Default)]
pub(crate) struct Kept {
    batches: Mutex<Vec<DispatchedBatch>>,
    is_local: bool,
}

impl Target for Kept {
    fn send(&self, batch: DispatchedBatch) {
        self.batches.lock().push(batch);
    }

    fn is_local(&self) -> bool {
        self.is_local
    }
}

impl Kept {
    pub(crate) fn take(&self) -> Vec<DispatchedBatch> {
        std::mem::take(&mut *self.batches.lock())
    }

    pub(crate) fn sizes(&self) -> Vec<usize> {
        let batches = self.batches.lock();
        batches.iter().map(|batch| batch.requests.len()).collect()
    }
}

pub(crate) struct Bench {
    pub(crate) dispatcher: Arc<Dispatcher>,
    pub(crate) target: Arc<Kept>,
    next_id: u64,
}

impl Bench {
    pub(crate) fn new(max_requests: usize, capacity: usize) -> Self {
        Self::with(max_requests, capacity, Batching::Window)
    }

    fn with(max_requests: usize, capacity: usize, batching: Batching) -> Self {
        let mut spec = spec(1, &[], &[&[0]]);
        spec.stages[0].attempts = 3;
        let mut config = StageConfig::of(&spec, KEY, GRACE).unwrap();
        config.capacity = capacity;
        config.limits = BatchLimits {
            max_requests,
            max_bytes: DEFAULT_MAX_BYTES,
            max_wait: WAIT,
            batching,
        };
        Self::of(config)
    }

    fn of(config: StageConfig) -> Self {
        let metrics = DispatchMetrics::new(&mosec_telemetry::MetricsRegistry::default()).unwrap();
        Self {
            dispatcher: Dispatcher::new(config, &metrics),
            target: Arc::default(),
            next_id: 0,
        }
    }

    pub(crate) fn with_window(self, replicas: u32, limit: u32) -> Self {
        self.window(replicas, limit);
        self
    }

    pub(crate) fn window(&self, replicas: u32, limit: u32) {
        self.add_target(
            TargetId(0),
            &self.target,
            Window {
                replicas,
                limit,
                offer: None,
                is_shared: false,
            },
        );
    }

    fn add_target(&self, id: TargetId, target: &Arc<Kept>, window: Window) {
        let target: Arc<dyn Target> = target.clone();
        self.dispatcher.set_target(id, &target, window);
    }

    pub(crate) fn request(&mut self) -> (Request, oneshot::Receiver<Outcome>) {
        let (responder, outcome) = oneshot::channel();
        self.next_id += 1;
        (request(self.next_id, responder), outcome)
    }

    pub(crate) fn submit(&mut self) -> oneshot::Receiver<Outcome> {
        let (request, outcome) = self.request();
        self.dispatcher.submit(request);
        outcome
    }

    /// Submits a request that has to be rejected at once. Returns the reason.
    pub(crate) async fn rejection(&mut self) -> ErrorCode {
        let outcome = self.submit();
        let response = tokio::time::timeout(Duration::ZERO, outcome).await;
        response.expect("rejected at once").expect("a response").code
    }
}

pub(crate) fn window(replicas: u32, limit: u32) -> Window {
    Window {
        replicas,
        limit,
        offer: None,
        is_shared: false,
    }
}

pub(crate) fn request(id: u64, responder: impl ResponseSink + 'static) -> Request {
    Request {
        id: RequestId(id),
        route: RouteIndex(0),
        class: QueueClass::default(),
        deadline: Instant::now() + DEADLINE,
        arrived: Instant::now(),
        headers: Bytes::new(),
        payload: Payload::Bytes(Bytes::from(id.to_string())),
        losses: 0,
        traced: false,
        affinity: None,
        spans: Vec::new(),
        stream: StreamState::new(DEADLINE),
        responder: Responder::new(responder),
    }
}

/// Creates a pipeline with this number of stages. Those in `once` are `at_most_once`. Each route is a list of stages.
pub(crate) fn spec(stages: u16, once: &[u16], routes: &[&[u16]]) -> PipelineSpec {
    let stage = |index| StageSpec {
        max_wait: Duration::ZERO,
        timeout: DEADLINE,
        delivery: match once.contains(&index) {
            true => Delivery::AtMostOnce,
            false => Delivery::Retry,
        },
        mime: "x".into(),
        ..StageSpec::new(format!("S_{index}"), "m", "S")
    };
    let route = |(index, stages): (usize, &&[u16])| RouteSpec {
        path: format!("/{index}"),
        stages: stages.iter().copied().map(StageIndex).collect(),
        ..RouteSpec::default()
    };
    PipelineSpec {
        routes: routes.iter().enumerate().map(route).collect(),
        timeout: DEADLINE,
        capacity: 16,
        max_request_bytes: 1024,
        ..PipelineSpec::new(
            PipelineName::new("p").unwrap(),
            Default::default(),
            (0..stages).map(stage).collect(),
        )
    }
}

/// Responds to each request with its payload, and returns the credit.
pub(crate) fn echo(batch: DispatchedBatch) {
    for request in batch.requests {
        let payload = request.payload.clone();
        request.respond(ErrorCode::Ok, payload);
    }
}

pub(crate) async fn code(outcome: oneshot::Receiver<Outcome>) -> ErrorCode {
    outcome.await.expect("a response").code
}

#[tokio::test(start_paused = true)]
async fn each_request_has_its_own_response() {
    let mut bench = Bench::new(4, 16).with_window(1, 2);
    let outcomes: Vec<_> = (0..4).map(|_| bench.submit()).collect();
    bench.target.take().into_iter().for_each(echo);
    for (index, outcome) in outcomes.into_iter().enumerate() {
        let outcome = outcome.await.unwrap();
        assert_eq!(outcome.payload.to_bytes(), (index + 1).to_string());
    }
}

#[tokio::test(start_paused = true)]
async fn a_single_request_waits_for_max_wait_after_its_arrival() {
    let mut bench = Bench::new(4, 16).with_window(1, 2);
    let _outcome = bench.submit();
    let waited = until_sent(&bench, 1).await;
    assert!(
        waited >= WAIT && waited <= WAIT + Duration::from_millis(3),
        "{waited:?}"
    );
}

#[tokio::test(start_paused = true)]
async fn a_batch_reports_how_long_it_waited_for_further_requests() {
    let mut bench = Bench::new(2, 8).with_window(1, 1);
    let _single = bench.submit();
    tokio::time::sleep(WAIT * 2).await;
    let [single] = bench.target.take().try_into().ok().unwrap();
    assert_eq!(single.collected, Some(WAIT));
    // The time in which a batch waits for a credit does not count.
    let _pair = [bench.submit(), bench.submit()];
    tokio::time::sleep(WAIT * 2).await;
    echo(single);
    let [pair] = bench.target.take().try_into().ok().unwrap();
    assert_eq!(pair.requests.len(), 2);
    assert_eq!(pair.collected, Some(Duration::ZERO));
}

#[tokio::test(start_paused = true)]
async fn incomplete_batches_grow_while_the_replica_is_busy() {
    let mut bench = Bench::new(4, 16).with_window(1, 2);
    let first = bench.submit();
    tokio::time::sleep(WAIT * 2).await;
    assert_eq!(bench.target.sizes(), [1]);
    // An incomplete batch would only wait at the replica. It stays here, even after `max_wait`.
    let rest: Vec<_> = (0..3).map(|_| bench.submit()).collect();
    tokio::time::sleep(WAIT * 5).await;
    assert_eq!(bench.target.sizes(), [1]);
    // The full batch is sent ahead.
    let last = bench.submit();
    assert_eq!(bench.target.sizes(), [1, 4]);
    bench.target.take().into_iter().for_each(echo);
    for outcome in rest.into_iter().chain([first, last]) {
        assert_eq!(code(outcome).await, ErrorCode::Ok);
    }
    assert_eq!(bench.dispatcher.in_flight(), 0, "all credits have returned");
}

#[tokio::test(start_paused = true)]
async fn an_adaptive_batch_waits_only_briefly_and_only_if_the_replica_is_busy() {
    let mut bench = Bench::with(4, 16, Batching::Adaptive).with_window(1, 3);
    let mut outcomes = vec![bench.submit()];
    assert_eq!(bench.target.sizes(), [1], "at once");
    // The duration of batches is not known yet.
    outcomes.extend([bench.submit(), bench.submit()]);
    assert_eq!(bench.target.sizes(), [1]);
    let waited = until_sent(&bench, 2).await;
    assert!((WAIT..WAIT * 4 / 3).contains(&waited), "{waited:?}");
    assert_eq!(bench.target.sizes(), [1, 2]);
    bench.target.take().into_iter().for_each(echo);

    // Each of these batches takes a few milliseconds.
    for _ in 0..30 {
        outcomes.push(bench.submit());
        tokio::time::sleep(WAIT / 5).await;
        bench.target.take().into_iter().for_each(echo);
    }
    outcomes.extend([bench.submit(), bench.submit()]);
    assert_eq!(bench.target.sizes(), [1]);
    let waited = until_sent(&bench, 2).await;
    assert!((WAIT / 5..WAIT / 2).contains(&waited), "{waited:?}");
    bench.target.take().into_iter().for_each(echo);
    for outcome in outcomes {
        assert_eq!(code(outcome).await, ErrorCode::Ok);
    }
}

/// Waits until the target has this number of batches. Returns the elapsed time.
async fn until_sent(bench: &Bench, batches: usize) -> Duration {
    let start = Instant::now();
    while bench.target.sizes().len() < batches {
        assert!(start.elapsed() < DEADLINE, "{:?}", bench.target.sizes());
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    start.elapsed()
}

#[tokio::test(start_paused = true)]
async fn a_full_queue_rejects_requests_until_cancelled_ones_are_removed() {
    let mut bench = Bench::new(1, 2).with_window(1, 1);
    let _running = bench.submit();
    let queued = [bench.submit(), bench.submit()];
    assert_eq!(bench.rejection().await, ErrorCode::QueueFull);
    drop(queued);
    tokio::time::sleep(EXPIRY_CHECK_INTERVAL * 3 / 2).await;
    let _admitted = bench.submit();
    assert_eq!(bench.dispatcher.queued(), 1);
}

/// Counts the calls of `is_wanted`.
struct WantedCounter(Arc<AtomicUsize>);

impl ResponseSink for WantedCounter {
    fn respond(self: Box<Self>, _: Outcome) {}

    fn is_wanted(&self) -> bool {
        self.0.fetch_add(1, Ordering::Relaxed);
        true
    }
}

#[tokio::test(start_paused = true)]
async fn rejections_do_not_search_the_queue() {
    let mut bench = Bench::new(1, 50).with_window(1, 0);
    let calls = Arc::<AtomicUsize>::default();
    for _ in 0..50 {
        let (request, _) = bench.request();
        bench.dispatcher.submit(Request {
            responder: Responder::new(WantedCounter(calls.clone())),
            ..request
        });
    }
    calls.store(0, Ordering::Relaxed);
    for _ in 0..1000 {
        assert_eq!(bench.rejection().await, ErrorCode::QueueFull);
    }
    assert_eq!(calls.load(Ordering::Relaxed), 0);
}

#[tokio::test(start_paused = true)]
async fn a_rejected_request_is_returned_and_the_rejection_is_known_in_advance() {
    let mut bench = Bench::new(1, 1).with_window(1, 0);
    assert_eq!(bench.dispatcher.check_admission(&Default::default()), None);
    let first = bench.submit();
    assert_eq!(
        bench.dispatcher.check_admission(&Default::default()),
        Some(ErrorCode::QueueFull)
    );
    let (request, mut outcome) = bench.request();
    let (request, code) = bench.dispatcher.try_submit(request).expect("the queue is full");
    assert_eq!(code, ErrorCode::QueueFull);
    assert!(outcome.try_recv().is_err(), "there is no response yet");
    drop(first);
    tokio::time::sleep(EXPIRY_CHECK_INTERVAL * 3 / 2).await;
    assert!(
        bench.dispatcher.try_submit(request).is_none(),
        "the cancelled request was removed"
    );
    bench.dispatcher.close(ErrorCode::Draining);
    assert_eq!(
        bench.dispatcher.check_admission(&Default::default()),
        Some(ErrorCode::Draining)
    );
}

#[tokio::test(start_paused = true)]
async fn without_a_replica_requests_wait_for_the_grace_period_and_are_then_rejected() {
    let mut bench = Bench::new(1, 8).with_window(1, 1);
    bench.window(0, 0);
    let waiting = bench.submit();
    tokio::time::sleep(GRACE / 2).await;
    let start = Instant::now();
    assert_eq!(code(waiting).await, ErrorCode::NoReplica);
    assert!(
        start.elapsed() < GRACE,
        "the response comes at the end of the grace period, not at the deadline"
    );
    assert_eq!(bench.rejection().await, ErrorCode::NoReplica);
}

#[tokio::test(start_paused = true)]
async fn requests_wait_beyond_the_grace_period_until_a_start_succeeds_or_fails() {
    for (replicas, expected) in [(1, ErrorCode::Ok), (0, ErrorCode::NoReplica)] {
        let mut bench = Bench::new(1, 8).with_window(0, 1);
        tokio::time::sleep(GRACE * 2).await;
        let waiting = bench.submit();
        tokio::time::sleep(GRACE).await;
        assert_eq!(
            (bench.dispatcher.queued(), bench.dispatcher.has_replica()),
            (1, false)
        );
        bench.window(replicas, replicas);
        bench.target.take().into_iter().for_each(echo);
        assert_eq!(code(waiting).await, expected);
    }
}

#[tokio::test(start_paused = true)]
async fn the_grace_period_begins_when_the_last_target_is_removed() {
    let mut bench = Bench::new(1, 8).with_window(1, 1);
    tokio::time::sleep(GRACE * 3).await;
    bench.dispatcher.remove_target(TargetId(0));
    let waiting = bench.submit();
    tokio::time::sleep(GRACE / 2).await;
    bench.window(1, 1);
    bench.target.take().into_iter().for_each(echo);
    assert_eq!(code(waiting).await, ErrorCode::Ok);
}

#[tokio::test(start_paused = true)]
async fn expired_requests_are_never_sent() {
    let mut bench = Bench::new(1, 8).with_window(1, 1);
    let running = bench.submit();
    let queued = bench.submit();
    assert_eq!(code(queued).await, ErrorCode::DeadlineExceeded);
    let batches = bench.target.take();
    assert_eq!(batches.len(), 1);
    batches.into_iter().for_each(echo);
    assert_eq!(code(running).await, ErrorCode::Ok);
    assert!(bench.target.sizes().is_empty());
}

#[tokio::test(start_paused = true)]
async fn a_returned_batch_is_sent_before_the_queue() {
    let mut bench = Bench::new(2, 8).with_window(1, 1);
    let lost = [bench.submit(), bench.submit()];
    let _behind = [bench.submit(), bench.submit()];
    let batch = bench.target.take().pop().unwrap();
    batch.owner.return_requests(batch.requests, FailureCause::Link);
    assert!(bench.target.sizes().is_empty(), "the credit is still in use");
    drop(batch.owner);
    let again = bench.target.take().pop().unwrap();
    let losses: Vec<_> = again.requests.iter().map(|r| (r.id.0, r.losses)).collect();
    assert_eq!(losses, [(1, 1), (2, 1)]);
    echo(again);
    for outcome in lost {
        assert_eq!(code(outcome).await, ErrorCode::Ok);
    }
}

#[tokio::test(start_paused = true)]
async fn a_target_that_rejects_a_batch_gets_none_for_a_short_time() {
    // A node may have no place before the upstream knows that its window is shared.
    for cause in [FailureCause::Rejected, FailureCause::NoPlace] {
        let mut bench = Bench::new(1, 8).with_window(1, 1);
        let outcome = bench.submit();
        let batch = bench.target.take().pop().unwrap();
        batch.owner.return_requests(batch.requests, cause);
        drop(batch.owner);
        assert!(bench.target.sizes().is_empty(), "not sent again at once");
        tokio::time::sleep(Duration::from_millis(50)).await;
        bench.target.take().into_iter().for_each(echo);
        assert_eq!(code(outcome).await, ErrorCode::Ok);
    }
}

#[tokio::test(start_paused = true)]
async fn closing_a_dispatcher_fails_queued_requests() {
    let mut bench = Bench::new(1, 8).with_window(1, 1);
    let running = bench.submit();
    let queued = bench.submit();
    bench.dispatcher.close(ErrorCode::Draining);
    assert_eq!(code(queued).await, ErrorCode::Draining);
    assert_eq!(bench.rejection().await, ErrorCode::Draining);
    bench.target.take().into_iter().for_each(echo);
    assert_eq!(code(running).await, ErrorCode::Ok);
}

#[tokio::test(start_paused = true)]
async fn a_dropped_request_has_an_internal_error() {
    let mut bench = Bench::new(1, 8).with_window(1, 1);
    let outcome = bench.submit();
    drop(bench.target.take());
    assert_eq!(code(outcome).await, ErrorCode::Internal);
}

#[tokio::test(start_paused = true)]
async fn requests_that_were_sent_ahead_count_against_the_capacity() {
    // The capacity of 3 is used by the request that was sent ahead and the two in the queue. Two others are running.
    let mut bench = Bench::new(1, 3).with_window(2, 3);
    let mut outcomes: Vec<_> = (0..5).map(|_| bench.submit()).collect();
    assert_eq!((bench.target.sizes().len(), bench.dispatcher.queued()), (3, 2));
    assert_eq!(
        bench.dispatcher.check_admission(&Default::default()),
        Some(ErrorCode::QueueFull)
    );
    assert_eq!(bench.rejection().await, ErrorCode::QueueFull);
    // When one request has finished, the one that was sent ahead runs, and there is capacity for another one.
    let mut sent = bench.target.take();
    echo(sent.remove(0));
    assert_eq!(bench.dispatcher.queued(), 1);
    outcomes.push(bench.submit());
    assert_eq!(bench.rejection().await, ErrorCode::QueueFull);
    sent.into_iter().for_each(echo);
    while bench.dispatcher.in_flight() > 0 {
        bench.target.take().into_iter().for_each(echo);
    }
    for outcome in outcomes {
        assert_eq!(code(outcome).await, ErrorCode::Ok);
    }
}

#[tokio::test(start_paused = true)]
async fn returning_a_credit_early_allows_one_further_batch() {
    let mut bench = Bench::new(1, 8).with_window(1, 1);
    let _outcomes = [bench.submit(), bench.submit(), bench.submit()];
    let first = bench.target.take().pop().unwrap();
    first.owner.return_credit();
    first.owner.return_credit();
    assert_eq!((bench.target.sizes(), bench.dispatcher.queued()), (vec![1], 1));
    echo(first);
    assert_eq!(bench.target.sizes(), [1], "the credit was already returned");
}

#[tokio::test(start_paused = true)]
async fn processed_requests_stay_in_one_batch() {
    let mut bench = Bench::with(4, 16, Batching::Adaptive).with_window(4, 4);
    let (requests, _outcomes): (Vec<_>, Vec<_>) = (0..3).map(|_| bench.request()).unzip();
    bench.dispatcher.submit_processed(requests, None);
    assert_eq!(bench.target.sizes(), [3]);
}

#[tokio::test(start_paused = true)]
async fn the_local_target_is_used_before_others_while_it_is_idle() {
    let mut bench = Bench::new(1, 8);
    let local = Arc::new(Kept {
        is_local: true,
        ..Kept::default()
    });
    let window = window(2, 2);
    bench.add_target(TargetId(1), &bench.target, window);
    bench.add_target(TargetId(2), &local, window);
    let mut outcomes = vec![bench.submit(), bench.submit()];
    assert_eq!((local.sizes(), bench.target.sizes()), (vec![1, 1], vec![]));
    outcomes.push(bench.submit());
    assert_eq!((local.sizes(), bench.target.sizes()), (vec![1, 1], vec![1]));
}

#[tokio::test(start_paused = true)]
async fn the_credits_of_a_target_count_again_after_its_pause() {
    let mut bench = Bench::new(1, 10).with_window(1, 1);
    let _outcome = bench.submit();
    let other = Arc::<Kept>::default();
    bench.add_target(TargetId(1), &other, window(1, 1));
    let DispatchedBatch { requests, owner, .. } = bench.target.take().remove(0);
    owner.return_requests(requests, FailureCause::Rejected);
    drop(owner);
    let batches = other.take();
    assert_eq!((batches.len(), bench.dispatcher.snapshot().credits), (1, 0));
    // No request arrives in the meantime.
    tokio::time::advance(Duration::from_millis(20)).await;
    assert_eq!(bench.dispatcher.snapshot().credits, 1);
}

/// Lets a target keep one of three lists. Another target takes the second, and has no credit for the third.
async fn with_a_waiting_list() -> (Bench, DispatchedBatch, Arc<Kept>, Vec<oneshot::Receiver<Outcome>>) {
    let (mut bench, other) = (Bench::new(3, 100).with_window(1, 3), Arc::<Kept>::default());
    bench.add_target(TargetId(1), &other, window(1, 1));
    bench.dispatcher.report_idle(TargetId(0));
    loop {
        let outcomes = Vec::from_iter((0..3).map(|_| bench.submit()));
        // A few batches ignore the report.
        if let Some(mut batch) = bench.target.take().pop() {
            for list in batch.requests.split_off(1) {
                batch.owner.return_requests(vec![list], FailureCause::Rejected);
            }
            bench.window(2, 4); // It has set the batch aside.
            tokio::time::sleep(5 * WAIT).await;
            assert_eq!((bench.target.sizes(), other.sizes()), (vec![], vec![1]));
            return (bench, batch, other, outcomes);
        }
        other.take();
    }
}

#[tokio::test(start_paused = true)]
async fn a_returned_list_waits_for_another_target_and_blocks_no_request() {
    let (mut bench, _kept, other, _outcomes) = with_a_waiting_list().await;
    let _later = [(); 3].map(|()| bench.submit());
    assert_eq!((bench.target.sizes(), bench.dispatcher.queued()), (vec![3], 1));
    bench.add_target(TargetId(1), &other, window(1, 2));
    assert_eq!(other.sizes(), [1, 1]);
}

#[tokio::test(start_paused = true)]
async fn a_list_returns_to_its_target_if_that_is_idle_or_the_only_one() {
    let (bench, kept, _other, _outcomes) = with_a_waiting_list().await;
    kept.owner.return_credit();
    assert_eq!(bench.target.sizes(), [1]);

    let (bench, _kept, _other, _outcomes) = with_a_waiting_list().await;
    bench.dispatcher.close_window(TargetId(1));
    assert_eq!(bench.target.sizes(), [1]);
}

#[tokio::test(start_paused = true)]
async fn a_waiting_list_expires() {
    let (_bench, _kept, _other, mut outcomes) = with_a_waiting_list().await;
    assert_eq!(
        outcomes.remove(2).await.unwrap().code,
        ErrorCode::DeadlineExceeded
    );
}

#[tokio::test(start_paused = true)]
async fn a_queue_timeout_rejects_clients_in_time_but_neither_jobs_nor_retries() {
    const TIMEOUT: Duration = Duration::from_millis(200);
    let mut spec = spec(1, &[], &[&[0]]);
    spec.stages[0].queue_timeout = Some(TIMEOUT);
    let mut bench = Bench::of(StageConfig::of(&spec, KEY, GRACE).unwrap()).with_window(1, 1);
    let _running = bench.submit();
    let ((mut job, _job), (mut retry, _retry)) = (bench.request(), bench.request());
    (job.class.is_job, retry.losses) = (true, 1);
    bench.dispatcher.submit(job);
    bench.dispatcher.submit(retry);
    for _ in 0..5 {
        tokio::time::sleep(Duration::from_millis(7)).await;
        let start = Instant::now();
        assert_eq!(bench.submit().await.unwrap().code, ErrorCode::QueueFull);
        assert!((TIMEOUT..=TIMEOUT * 11 / 10).contains(&start.elapsed()));
    }
    assert_eq!((bench.dispatcher.queued(), bench.target.sizes()), (2, vec![1]));
}
