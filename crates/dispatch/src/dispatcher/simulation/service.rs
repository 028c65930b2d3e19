//! A pipeline of real dispatchers, whose replicas only sleep.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use mosec_types::{ErrorCode, StageIndex, StageKey};
use rand::rngs::SmallRng;
use rand::{Rng as _, SeedableRng as _};
use tokio::sync::{Semaphore, oneshot};
use tokio::time::{Instant, sleep, timeout_at};

use crate::dispatcher::tests::{DEADLINE, GRACE, KEY, request, spec, window};
use crate::*;

#[derive(Debug, Clone, Copy)]
pub(super) enum Work {
    /// Batches of this size take this number of milliseconds.
    Batches(u32, u64),
    /// Single requests take an exponentially distributed time with this mean.
    Varying(u64),
    /// This number of requests run at once, each for this time or until it is cancelled.
    Concurrent(u32, u64),
    /// Calls the next stage in this number of rounds, each with this number of calls.
    Calls(usize, usize),
}

pub(super) struct Stage {
    pub(super) dispatcher: Arc<Dispatcher>,
    /// Number of requests that the replica has begun.
    pub(super) begun: AtomicUsize,
    work: Work,
    slots: Semaphore,
    next: Option<Arc<Stage>>,
}

/// Returns the first stage.
pub(super) fn start(works: &[Work]) -> Arc<Stage> {
    let route: Vec<_> = (0..works.len() as u16).collect();
    let mut spec = spec(route.len() as u16, &[], &[&route]);
    spec.capacity = mosec_types::spec::DEFAULT_CAPACITY;
    let metrics = DispatchMetrics::new(&mosec_telemetry::MetricsRegistry::default()).unwrap();
    let mut next = None;
    for (&index, &work) in route.iter().zip(works).rev() {
        let key = StageKey {
            stage: StageIndex(index),
            ..KEY
        };
        let mut config = StageConfig::of(&spec, key, GRACE).unwrap();
        let depth = |millis| credit::depth(Some(Duration::from_millis(millis)), 0);
        let (batch, window) = match work {
            Work::Batches(size, millis) => (size, window(1, depth(millis))),
            Work::Varying(millis) => (1, window(1, depth(millis))),
            Work::Concurrent(slots, _) => (1, window(slots, slots)),
            Work::Calls(..) => (1, window(64, 64)),
        };
        config.limits.max_requests = batch as usize;
        config.limits.max_wait = Duration::from_millis(10);
        let stage = Arc::new(Stage {
            dispatcher: Dispatcher::new(config, &metrics),
            begun: AtomicUsize::new(0),
            work,
            slots: Semaphore::new(window.replicas as usize),
            next,
        });
        let target: Arc<dyn Target> = Arc::new(stage.clone());
        stage.dispatcher.set_target(TargetId::new(), &target, window);
        next = Some(stage);
    }
    next.unwrap()
}

impl Target for Arc<Stage> {
    fn send(&self, batch: DispatchedBatch) {
        tokio::spawn(self.clone().run(batch));
    }
}

impl Stage {
    async fn run(self: Arc<Self>, mut batch: DispatchedBatch) {
        let _slot = self.slots.acquire().await;
        for expired in batch
            .requests
            .extract_if(.., |request| !request.is_live(Instant::now()))
        {
            expired.fail(ErrorCode::DeadlineExceeded);
        }
        self.begun.fetch_add(batch.requests.len(), Ordering::Relaxed);
        let Some(first) = batch.requests.first_mut() else {
            return;
        };
        match self.work {
            Work::Batches(_, millis) => sleep(Duration::from_millis(millis)).await,
            Work::Varying(mean) => {
                sleep(exponential(
                    &mut SmallRng::seed_from_u64(first.id.0),
                    1000.0 / mean as f64,
                ))
                .await
            }
            Work::Concurrent(_, millis) => while_live(first, sleep(Duration::from_millis(millis))).await,
            Work::Calls(rounds, width) => {
                first.deadline = Instant::now() + DEADLINE * 2;
                while_live(first, self.call(first, rounds, width)).await;
            }
        }
        if let Some(next) = self
            .next
            .as_ref()
            .filter(|_| !matches!(self.work, Work::Calls(..)))
        {
            let credit: UpstreamCredit = Arc::new(batch.owner);
            return next.dispatcher.submit_processed(batch.requests, Some(&credit));
        }
        for request in batch.requests {
            match request.is_live(Instant::now()) {
                true => request.respond(ErrorCode::Ok, Payload::Bytes(Bytes::new())),
                false => request.fail(ErrorCode::DeadlineExceeded),
            }
        }
    }

    /// Never returns if a call fails.
    async fn call(&self, parent: &Request, rounds: usize, width: usize) {
        let began = Instant::now();
        for round in 0..rounds {
            let create = |index| {
                let (sender, outcome) = oneshot::channel();
                let mut call = request(parent.id.0, sender);
                call.deadline = parent.deadline;
                call.origin =
                    parent
                        .origin
                        .of_call(self.dispatcher.config().key.stage, began, round + index > 0);
                (call, outcome)
            };
            let (calls, outcomes): (_, Vec<_>) = (0..width).map(create).unzip();
            self.next
                .as_ref()
                .unwrap()
                .dispatcher
                .submit_processed(calls, None);
            for outcome in outcomes {
                if !outcome.await.is_ok_and(|outcome| outcome.code.is_ok()) {
                    std::future::pending::<()>().await;
                }
            }
        }
    }

    /// Sends a request like a client. Returns its latency if it succeeds.
    pub(super) async fn ask(
        self: Arc<Self>,
        id: u64,
        origin: Origin,
        patience: Duration,
    ) -> Option<Duration> {
        let (sent, (sender, outcome)) = (Instant::now(), oneshot::channel());
        self.dispatcher.submit(Request {
            origin,
            ..request(id, sender)
        });
        let outcome = timeout_at(sent + patience, outcome).await.ok()?.ok()?;
        outcome.code.is_ok().then(|| sent.elapsed())
    }
}

async fn while_live(request: &Request, work: impl Future<Output = ()>) {
    let cancelled = async {
        while request.is_live(Instant::now()) {
            sleep(Duration::from_millis(50)).await;
        }
    };
    tokio::select! {
        biased;
        () = work => {}
        () = cancelled => {}
    }
}

/// Returns the time to the next random event.
pub(super) fn exponential(random: &mut SmallRng, per_second: f64) -> Duration {
    Duration::from_secs_f64(-(1.0 - random.random::<f64>()).ln() / per_second)
}
