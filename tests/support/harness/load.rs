//! Sends numbered requests and checks that each response belongs to its request.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use serde_json::Value;
use tokio::sync::{Mutex, watch};
use tokio::task::JoinSet;

use crate::{Client, Response, eventually};

/// Pause of each sender between requests, even at the full rate.
const PAUSE: Duration = Duration::from_millis(20);
/// Time between the requests of a paced load. A service that takes longer always has a request in flight.
const PACE: Duration = Duration::from_millis(25);
/// How long the full rate outlasts a wait for requests, so that it hits the next step of the test.
const FULL_RATE_TIME: Duration = Duration::from_millis(500);

/// Settings of a load test.
#[derive(Clone)]
pub struct Load {
    pub client: Client,
    pub path: String,
    pub concurrency: usize,
    /// Limits all senders together to 40 requests per second, except around [`RunningLoad::wait_for_requests`].
    pub is_paced: bool,
    /// Maximum total number of requests.
    pub max_requests: u64,
    /// Additional check of each response.
    pub check_response: fn(&Value) -> Result<(), String>,
}

/// Results of a load test.
#[derive(Debug, Default)]
pub struct Report {
    /// Number of requests with a correct response.
    pub succeeded: u64,
    /// The first twenty errors.
    pub errors: Vec<String>,
    /// Number of all errors.
    pub error_count: u64,
    /// Latencies in ascending order.
    pub latencies: Vec<Duration>,
}

/// A load test that is sending requests.
pub struct RunningLoad {
    tasks: JoinSet<Report>,
    shared: Arc<Shared>,
}

#[derive(Default)]
struct Shared {
    sent: AtomicU64,
    stop: AtomicBool,
    /// Paced senders hold this while they wait, which spreads their requests evenly.
    turn: Mutex<()>,
    full_rate_until: watch::Sender<Option<Instant>>,
}

impl Load {
    /// Returns settings with enough requests to run until the test stops the load.
    pub fn new(client: Client, path: &str) -> Self {
        Self {
            client,
            path: path.into(),
            concurrency: 64,
            is_paced: true,
            max_requests: 200_000,
            check_response: |_| Ok(()),
        }
    }

    /// Starts sending requests. Each contains its own number, which the response must repeat.
    pub fn start(self) -> RunningLoad {
        let shared = Arc::<Shared>::default();
        let mut tasks = JoinSet::new();
        for _ in 0..self.concurrency {
            tasks.spawn(send_all(self.clone(), shared.clone()));
        }
        RunningLoad { tasks, shared }
    }
}

impl RunningLoad {
    /// Returns the number of requests sent so far.
    pub fn sent(&self) -> u64 {
        self.shared.sent.load(Ordering::Relaxed)
    }

    /// Stops sending new requests.
    pub fn stop(&self) {
        self.shared.stop.store(true, Ordering::Relaxed);
    }

    /// Waits until more than `count` further requests have been sent.
    pub async fn wait_for_requests(&self, count: u64, timeout: Duration) -> anyhow::Result<()> {
        let before = self.sent();
        eventually("requests continue", timeout, || async {
            self.shared
                .full_rate_until
                .send_replace(Some(Instant::now() + FULL_RATE_TIME));
            (self.sent() > before + count).then_some(())
        })
        .await
    }

    /// Stops the load, waits for all responses, and prints and returns the report.
    ///
    /// # Panics
    ///
    /// Panics if a request failed or got the response of another request.
    pub async fn stop_and_expect_success(self) -> Report {
        self.stop();
        let report = self.finish().await;
        assert_eq!(
            report.error_count, 0,
            "{report}, first errors: {:#?}",
            report.errors
        );
        eprintln!("{report}");
        report
    }

    /// Waits until all requests have been sent and have a response. Returns the report.
    pub async fn finish(mut self) -> Report {
        let mut total = Report::default();
        while let Some(report) = self.tasks.join_next().await {
            total.add(report.expect("a sender panicked"));
        }
        total
    }
}

impl Report {
    /// Adds the results of another sender.
    pub fn add(&mut self, other: Self) {
        self.succeeded += other.succeeded;
        self.error_count += other.error_count;
        self.latencies.extend(other.latencies);
        self.latencies.sort();
        self.errors.extend(other.errors);
        self.errors.truncate(20);
    }

    /// Returns a quantile of the latency, for example the median for 0.5.
    fn quantile(&self, quantile: f64) -> Duration {
        let last = self.latencies.len().saturating_sub(1);
        let index = (last as f64 * quantile).round() as usize;
        self.latencies.get(index).copied().unwrap_or_default()
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [p50, p99, max] = [0.5, 0.99, 1.0].map(|quantile| self.quantile(quantile));
        write!(
            f,
            "{} requests succeeded, {} failed, latency: p50 {p50:?}, p99 {p99:?}, maximum {max:?}",
            self.succeeded, self.error_count
        )
    }
}

async fn send_all(load: Load, shared: Arc<Shared>) -> Report {
    let mut report = Report::default();
    loop {
        let turn = shared.turn.lock().await;
        if shared.stop.load(Ordering::Relaxed) {
            break;
        }
        if load.is_paced && *shared.full_rate_until.borrow() < Some(Instant::now()) {
            tokio::time::sleep(PACE).await;
        }
        drop(turn);
        let number = shared.sent.fetch_add(1, Ordering::Relaxed);
        if number >= load.max_requests {
            break;
        }
        let started = Instant::now();
        let response = load
            .client
            .post(&load.path, format!("{{\"id\": {number}}}"))
            .await;
        report.latencies.push(started.elapsed());
        match check_response(number, response, load.check_response) {
            Ok(()) => report.succeeded += 1,
            Err(error) => {
                report.error_count += 1;
                report.errors.push(error);
            }
        }
        tokio::time::sleep(PAUSE).await;
    }
    report
}

fn check_response(
    number: u64,
    response: anyhow::Result<Response>,
    additional_check: fn(&Value) -> Result<(), String>,
) -> Result<(), String> {
    let response = response.map_err(|error| format!("request {number}: {error:#}"))?;
    let json = response
        .json()
        .map_err(|error| format!("request {number}: {error:#}"))?;
    if response.status == 200 && json["id"] == number {
        return additional_check(&json).map_err(|error| format!("request {number}: {error}"));
    }
    Err(format!(
        "request {number}: {} {}",
        response.status,
        response.text()
    ))
}
