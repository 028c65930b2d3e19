//! Requests beyond the capacity of a queue, and the credits that they keep.

use std::sync::Arc;
use std::time::Duration;

use mosec_types::{ErrorCode, RequestId};

use tokio::sync::oneshot;
use tokio::time::Instant;

use crate::dispatcher::Dispatcher;
use crate::dispatcher::backlog::{UpstreamBacklog, UpstreamCredit};
use crate::dispatcher::tests::{Bench, code, echo, request};
use crate::policy::queue::EXPIRY_CHECK_INTERVAL;
use crate::request::Outcome;

/// Credits of an earlier stage.
struct Credits(Vec<Arc<()>>);

impl Credits {
    /// Submits this number of requests, each with a credit.
    fn submit(bench: &mut Bench, requests: usize) -> (Self, Vec<oneshot::Receiver<Outcome>>) {
        let credits: Vec<Arc<()>> = (0..requests).map(|_| Arc::default()).collect();
        let outcomes = credits.iter().map(|credit| {
            let (request, outcome) = bench.request();
            let credit: UpstreamCredit = credit.clone();
            bench.dispatcher.submit_processed(vec![request], Some(&credit));
            outcome
        });
        let outcomes = outcomes.collect();
        (Self(credits), outcomes)
    }

    /// Returns for each request whether it keeps its credit.
    fn kept(&self) -> Vec<bool> {
        self.0
            .iter()
            .map(|credit| Arc::strong_count(credit) > 1)
            .collect()
    }
}

/// A credit whose return calls the dispatcher that kept it, like the credit of a stage on routes that cross.
struct Crossing(Arc<Dispatcher>);

impl Drop for Crossing {
    fn drop(&mut self) {
        self.0.queued();
    }
}

#[tokio::test(start_paused = true)]
async fn returned_credits_may_call_the_dispatcher() {
    let mut bench = Bench::new(1, 1).with_window(1, 1);
    for _ in 0..4 {
        let credit: UpstreamCredit = Arc::new(Crossing(bench.dispatcher.clone()));
        let (request, _outcome) = bench.request();
        bench.dispatcher.submit_processed(vec![request], Some(&credit));
    }
    bench.target.take().into_iter().for_each(echo);
    bench.dispatcher.close(ErrorCode::Draining);
    assert_eq!(bench.dispatcher.queued(), 0);
}

#[tokio::test(start_paused = true)]
async fn requests_beyond_the_capacity_keep_the_credit_of_the_earlier_stage() {
    let mut bench = Bench::new(1, 1).with_window(1, 1);
    let (credits, _outcomes) = Credits::submit(&mut bench, 4);
    // One request is running, one is queued within the capacity, and two are beyond it.
    assert_eq!(credits.kept(), [false, false, true, true]);
    bench.target.take().into_iter().for_each(echo);
    assert_eq!(credits.kept(), [false, false, false, true]);
    bench.target.take().into_iter().for_each(echo);
    assert_eq!(credits.kept(), [false; 4]);
}

#[tokio::test(start_paused = true)]
async fn the_requests_of_one_batch_share_its_credit() {
    let mut bench = Bench::new(1, 2).with_window(1, 0);
    let credit = Arc::new(());
    let (requests, _outcomes): (Vec<_>, Vec<_>) = (0..4).map(|_| bench.request()).unzip();
    let shared: UpstreamCredit = credit.clone();
    bench.dispatcher.submit_processed(requests, Some(&shared));
    drop(shared);
    assert_eq!(
        Arc::strong_count(&credit),
        3,
        "two requests are beyond the capacity"
    );
    bench.window(1, 1);
    assert_eq!(Arc::strong_count(&credit), 2, "one request has started");
    bench.target.take().into_iter().for_each(echo);
    assert_eq!(Arc::strong_count(&credit), 1);
}

#[tokio::test(start_paused = true)]
async fn a_credit_is_returned_when_its_request_is_within_the_capacity() {
    let mut bench = Bench::new(1, 2).with_window(1, 0);
    let _clients = [bench.submit(), bench.submit()];
    let (credits, _outcomes) = Credits::submit(&mut bench, 1);
    // Another request follows, so the queue does not become shorter than its capacity.
    let (last, _outcome) = bench.request();
    bench.dispatcher.submit_processed(vec![last], None);
    assert_eq!(credits.kept(), [true]);
    bench.window(1, 1);
    assert_eq!(credits.kept(), [false]);
    assert_eq!(bench.dispatcher.queued(), 3);
}

#[tokio::test(start_paused = true)]
async fn cancelled_requests_return_their_credits() {
    let mut bench = Bench::new(1, 1).with_window(1, 0);
    let first = bench.submit();
    let (credits, mut outcomes) = Credits::submit(&mut bench, 3);
    assert_eq!(credits.kept(), [true, true, true]);
    drop(outcomes.remove(1));
    tokio::time::sleep(EXPIRY_CHECK_INTERVAL * 3 / 2).await;
    assert_eq!(credits.kept(), [false, true, true], "the oldest credit returns");
    drop(first);
    tokio::time::sleep(EXPIRY_CHECK_INTERVAL * 3 / 2).await;
    assert_eq!(credits.kept(), [false, false, true], "the others have moved up");
}

#[tokio::test(start_paused = true)]
async fn without_a_credit_requests_are_rejected_beyond_twice_the_capacity() {
    let mut bench = Bench::new(1, 2).with_window(1, 0);
    let _clients = [bench.submit(), bench.submit()];
    assert_eq!(bench.rejection().await, ErrorCode::QueueFull);
    let (requests, mut outcomes): (Vec<_>, Vec<_>) = (0..3).map(|_| bench.request()).unzip();
    bench.dispatcher.submit_processed(requests, None);
    assert_eq!(bench.dispatcher.queued(), 4);
    assert_eq!(code(outcomes.remove(2)).await, ErrorCode::QueueFull);
    assert!(outcomes.iter_mut().all(|outcome| outcome.try_recv().is_err()));
}

#[tokio::test(start_paused = true)]
async fn requests_that_were_sent_ahead_use_capacity() {
    let mut bench = Bench::new(1, 2).with_window(1, 2);
    let (credits, _outcomes) = Credits::submit(&mut bench, 4);
    // One request is running, one was sent ahead, one is queued within the rest of the capacity, and one is beyond it.
    assert_eq!(credits.kept(), [false, false, false, true]);
    // Now the replica runs the request that was sent ahead.
    let mut sent = bench.target.take();
    echo(sent.remove(0));
    assert_eq!(credits.kept(), [false; 4]);
    drop(sent);
}

#[tokio::test(start_paused = true)]
async fn searches_follow_the_changes_of_the_queue() {
    let mut bench = Bench::new(1, 8).with_window(1, 1);
    let queued = |bench: &Bench| [1, 2, 3].map(|id| bench.dispatcher.is_queued(RequestId(id)));
    let _outcomes = [bench.submit(), bench.submit()];
    assert_eq!(queued(&bench), [false, true, false]);
    let _third = bench.submit();
    bench.target.take().into_iter().for_each(echo);
    assert_eq!(queued(&bench), [false, false, true]);
    bench.dispatcher.close(ErrorCode::Draining);
    assert_eq!(queued(&bench), [false; 3]);
}

#[tokio::test(start_paused = true)]
async fn clients_ask_for_places_with_their_own_age_and_not_that_of_waiting_jobs() {
    const STEP: Duration = Duration::from_millis(100);
    let mut backlog = UpstreamBacklog::default();
    for is_job in [true, false] {
        let mut request = request(is_job.into(), oneshot::channel::<Outcome>().0);
        request.class.is_job = is_job;
        backlog.push(request, Instant::now());
        tokio::time::sleep(STEP).await;
        let need = backlog.need(STEP, Instant::now());
        assert_eq!((need.has_only_jobs, need.waited), (is_job, STEP));
    }
}
