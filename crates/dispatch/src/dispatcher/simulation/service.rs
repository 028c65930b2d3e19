//! A pipeline of real dispatchers and queues, whose replicas only sleep.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use mosec_types::{ErrorCode, StageIndex, StageKey};
use parking_lot::Mutex;
use rand::rngs::SmallRng;
use rand::{RngExt as _, SeedableRng as _};
use tokio::sync::{Semaphore, mpsc, oneshot};
use tokio::time::{Instant, sleep, timeout_at};

use crate::dispatcher::tests::{DEADLINE, GRACE, KEY, request, spec, window};
use crate::places::Places;
use crate::queue::{EXPIRY_CHECK_INTERVAL, Queue, Queued};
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

/// Each host has a gateway, and one replica of each stage. A script is one host.
pub(super) struct Service {
    gateways: Vec<Arc<Dispatcher>>,
    /// Number of requests that the first stage has begun.
    pub(super) begun: Arc<AtomicUsize>,
}

/// One stage on one host, like the pool of an agent.
struct Pool {
    config: StageConfig,
    work: Work,
    queue: Mutex<Queue<Item>>,
    cutoff: Mutex<cutoff::Cutoff>,
    /// For batches that run, are prefetched, or wait for the next stage.
    places: Semaphore,
    slots: Semaphore,
    begun: Arc<AtomicUsize>,
    next: Option<Arc<Dispatcher>>,
    /// Set if the window is shared. The ID of an upstream is the number of its host.
    shared: Option<Mutex<Places>>,
    rooms: mpsc::UnboundedSender<(usize, Room)>,
}

struct Item(Request, Arc<dyn BatchOwner>);

impl Queued for Item {
    fn request(&self) -> &Request {
        &self.0
    }

    fn request_mut(&mut self) -> &mut Request {
        &mut self.0
    }
}

struct Place {
    pool: Arc<Pool>,
    _owners: Vec<Arc<dyn BatchOwner>>,
}

impl Drop for Place {
    fn drop(&mut self) {
        self.pool.places.add_permits(1);
        self.pool.send_queue();
    }
}

pub(super) fn start(works: &[Work], hosts: usize) -> Arc<Service> {
    let route: Vec<_> = (0..works.len() as u16).collect();
    let mut spec = spec(route.len() as u16, &[], &[&route]);
    spec.capacity = mosec_types::spec::DEFAULT_CAPACITY;
    let metrics = DispatchMetrics::new(&mosec_telemetry::MetricsRegistry::default()).unwrap();
    let (mut next, mut begun) = (Vec::new(), Arc::default());
    for (&index, &work) in route.iter().zip(works).rev() {
        let key = StageKey {
            stage: StageIndex(index),
            ..KEY
        };
        let mut config = StageConfig::of(&spec, key, GRACE).unwrap();
        let depth = |millis| credit::depth(Some(Duration::from_millis(millis)));
        let (batch, window) = match work {
            Work::Batches(size, millis) => (size, window(1, depth(millis))),
            Work::Varying(millis) => (1, window(1, depth(millis))),
            Work::Concurrent(slots, _) => (1, window(slots, slots)),
            Work::Calls(..) => (1, window(64, 64)),
        };
        let window = Window {
            is_shared: hosts > 1 && window.limit == window.replicas,
            ..window
        };
        config.limits.max_requests = batch as usize;
        config.limits.max_wait = Duration::from_millis(10);
        let dispatchers: Vec<_> = (0..hosts)
            .map(|_| Dispatcher::new(config.clone(), &metrics))
            .collect();
        begun = Arc::default();
        for host in 0..hosts {
            let (rooms, reports) = mpsc::unbounded_channel();
            let pool = Arc::new(Pool {
                config: config.clone(),
                work,
                queue: Mutex::default(),
                cutoff: Mutex::default(),
                places: Semaphore::new(window.limit as usize),
                slots: Semaphore::new(window.replicas as usize),
                begun: Arc::clone(&begun),
                next: next.get(host).cloned(),
                shared: window.is_shared.then(|| Mutex::new(Places::new(batch as usize))),
                rooms,
            });
            tokio::spawn(remove_expired(Arc::downgrade(&pool)));
            let id = TargetId::new();
            tokio::spawn(report_rooms(
                reports,
                id,
                dispatchers.iter().map(Arc::downgrade).collect(),
            ));
            for (sender, dispatcher) in dispatchers.iter().enumerate() {
                let target: Arc<dyn Target> = Arc::new(PoolTarget(pool.clone(), sender == host, sender));
                dispatcher.set_target(id, &target, window);
            }
        }
        next = dispatchers;
    }
    Arc::new(Service {
        gateways: next,
        begun,
    })
}

async fn report_rooms(
    mut reports: mpsc::UnboundedReceiver<(usize, Room)>,
    id: TargetId,
    upstreams: Vec<std::sync::Weak<Dispatcher>>,
) {
    while let Some((host, room)) = reports.recv().await {
        upstreams[host]
            .upgrade()
            .inspect(|dispatcher| dispatcher.set_room(id, room));
    }
}

/// A pool, whether it is local, and the host of the sender. Gateways prefer their own host too, so that few choices are random.
struct PoolTarget(Arc<Pool>, bool, usize);

impl Target for PoolTarget {
    fn send(&self, mut batch: DispatchedBatch) {
        if let Some(places) = &self.0.shared {
            let (size, free) = (batch.requests.len(), self.0.free_room());
            let placed = places.lock().record_batch(Some(self.2), batch.number, size, free);
            if placed < size {
                let unplaced = batch.requests.split_off(placed);
                batch
                    .owner
                    .return_requests(unplaced, retry::FailureCause::NoPlace);
            }
        }
        for request in batch.requests {
            self.0
                .queue
                .lock()
                .push(Item(request, batch.owner.clone()), Instant::now());
        }
        self.0
            .queue
            .lock()
            .take_turns_beyond(self.0.config.limits.max_requests);
        self.0.send_queue();
    }

    fn report_demand(&self, _: StageKey, demand: Demand) {
        let places = self.0.shared.as_ref().unwrap();
        places.lock().record_demand(Some(self.2), demand, Instant::now());
        self.0.send_queue();
    }

    fn is_local(&self) -> bool {
        self.1
    }
}

async fn remove_expired(pool: std::sync::Weak<Pool>) {
    while let Some(expired) = pool
        .upgrade()
        .map(|pool| pool.queue.lock().remove_expired(Instant::now()))
    {
        expired
            .into_iter()
            .for_each(|item| item.0.fail(ErrorCode::DeadlineExceeded));
        sleep(EXPIRY_CHECK_INTERVAL).await;
    }
}

impl Pool {
    fn free_room(&self) -> usize {
        let room = self.places.available_permits() * self.config.limits.max_requests;
        room.saturating_sub(self.queue.lock().len())
    }

    fn send_queue(self: &Arc<Self>) {
        let limits = self.config.limits;
        let take = || {
            let mut queue = self.queue.lock();
            let expects_requests = self
                .shared
                .as_ref()
                .is_some_and(|it| it.lock().expects_requests());
            if expects_requests && queue.len() < limits.max_requests {
                return None;
            }
            let (place, now) = (self.places.try_acquire().ok()?, Instant::now());
            if let Some(min_time) = self.cutoff.lock().min_time(now) {
                for item in queue.extract(|it| cutoff::is_too_late(it.0.deadline - now, DEADLINE, min_time)) {
                    tokio::spawn(async move {
                        drop(item.1);
                        item.0.fail_at_deadline().await
                    });
                }
            }
            let (first, _) = queue.next(limits.max_requests, |_| true)?;
            place.forget();
            Some(queue.take_batch(first, limits, Instant::now()))
        };
        while let Some(batch) = take() {
            tokio::spawn(self.clone().run(batch));
        }
        if let Some(places) = &self.shared {
            let free = self.free_room();
            places
                .lock()
                .share(free, false, Duration::ZERO, Instant::now(), |host, room| {
                    let _ = self.rooms.send((host.unwrap(), room));
                });
        }
    }

    async fn run(self: Arc<Self>, batch: Vec<Item>) {
        let (mut requests, _owners): (Vec<_>, _) = batch.into_iter().map(|item| (item.0, item.1)).unzip();
        let place: UpstreamCredit = Arc::new(Place {
            pool: self.clone(),
            _owners,
        });
        let _slot = self.slots.acquire().await;
        for expired in requests.extract_if(.., |request| !request.is_live(Instant::now())) {
            expired.fail(ErrorCode::DeadlineExceeded);
        }
        let started = Instant::now();
        self.begun.fetch_add(requests.len(), Ordering::Relaxed);
        let Some(first) = requests.first_mut() else { return };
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
        if matches!(self.work, Work::Batches(..) | Work::Varying(_)) {
            let is_late = requests.iter().any(|it| it.deadline <= Instant::now());
            self.cutoff
                .lock()
                .record(started.elapsed(), is_late, Instant::now());
        }
        if let Some(next) = self
            .next
            .as_ref()
            .filter(|_| !matches!(self.work, Work::Calls(..)))
        {
            return next.submit_processed(requests, Some(&place));
        }
        for request in requests {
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
                call.class = parent
                    .class
                    .of_call(self.config.key.stage, began, round + index > 0);
                (call, outcome)
            };
            let (calls, outcomes): (_, Vec<_>) = (0..width).map(create).unzip();
            self.next.as_ref().unwrap().submit_processed(calls, None);
            for outcome in outcomes {
                if !outcome.await.is_ok_and(|outcome| outcome.code.is_ok()) {
                    std::future::pending::<()>().await;
                }
            }
        }
    }
}

impl Service {
    /// Sends a request like a client. Returns its latency if it succeeds.
    pub(super) async fn ask(
        self: Arc<Self>,
        id: u64,
        class: QueueClass,
        patience: Duration,
    ) -> Option<Duration> {
        let (sent, (sender, outcome)) = (Instant::now(), oneshot::channel());
        self.gateways[id as usize % self.gateways.len()].submit(Request {
            class,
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
