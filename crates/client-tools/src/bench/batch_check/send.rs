//! Sends the samples alone and together.

use std::time::Instant;

use anyhow::anyhow;
use futures_util::future::join_all;
use http_body_util::{BodyExt as _, Limited};
use hyper::header::CONTENT_TYPE;
use mosec_cli::failure::{Failure, Result};
use mosec_cli::terminal::Progress;
use mosec_types::route_settings::RouteSettings;
use rand::SeedableRng as _;
use rand::rngs::SmallRng;
use rand::seq::SliceRandom as _;
use serde_json::Value;

use super::answers::{self, Answer};
use super::sharing::{Burst, Trace, count_sharing};
use super::verdict::Observations;
use crate::bench::input::Target;
use crate::bench::load::check::{explain, send_first};
use crate::bench::load::exchange::exchange_and_read;
use crate::bench::results::outcome::{Cause, Fault, Success, millis};
use crate::bench::results::plan::Plan;

/// In addition to the given order and its reverse.
const SHUFFLED_ORDERS: usize = 3;
/// Limit for all bodies together, as for the samples. Their values need about twice as much memory.
const MAX_BYTES: usize = 256 << 20;
/// Enough for the metrics of a thousand pipelines.
const MAX_METRICS_BYTES: usize = 64 << 20;

struct Sender<'a> {
    target: &'a Target,
    plan: &'a Plan,
    /// The size of all bodies so far.
    bytes: usize,
    /// From the latest response that had them.
    settings: Option<RouteSettings>,
}

pub(super) async fn observe(
    target: &Target,
    plan: &Plan,
    concurrency: usize,
    progress: &mut Progress,
) -> Result<Observations> {
    send_first(target, plan.first_timeout(), progress).await?;
    let mut sender = Sender {
        target,
        plan,
        bytes: 0,
        settings: None,
    };
    let indexes = 0..target.samples.len();
    progress.show("sending the samples alone");
    let mut alone = Vec::new();
    for index in indexes.clone().chain(indexes.clone().rev()) {
        alone.push(sender.send_alone(index).await?);
    }
    progress.show("sending the samples together");
    let metrics_before = sender.read_metrics().await;
    let (mut together, mut bursts) = (Vec::new(), Vec::new());
    for indexes in plan_bursts(indexes.len(), concurrency) {
        let (answers, burst) = sender.send_together(&indexes).await?;
        together.push(answers);
        bursts.push(burst);
    }
    let metrics_after = sender.read_metrics().await;
    // A clock that has advanced during the bursts now also differs alone.
    progress.show("sending the samples alone again");
    for index in indexes {
        alone.push(sender.send_alone(index).await?);
    }
    let stages = sender.settings.as_ref().map(|settings| &settings.stages[..]);
    Ok(Observations {
        names: target.samples.iter().map(|sample| sample.name.clone()).collect(),
        alone,
        together,
        sharing: count_sharing(stages, &bursts, [&metrics_before, &metrics_after]),
    })
}

/// Returns the indexes of the samples in each burst. Samples are repeated to fill the last burst of an order.
pub(super) fn plan_bursts(samples: usize, concurrency: usize) -> Vec<Vec<usize>> {
    let length = samples.next_multiple_of(concurrency);
    let given: Vec<_> = (0..length).map(|position| position % samples).collect();
    let mut orders = vec![given.clone(), given.iter().rev().copied().collect()];
    let mut generator = SmallRng::seed_from_u64(0);
    for _ in 0..SHUFFLED_ORDERS {
        let mut order = given.clone();
        order.shuffle(&mut generator);
        orders.push(order);
    }
    orders.concat().chunks(concurrency).map(Vec::from).collect()
}

impl Sender<'_> {
    async fn send_alone(&mut self, index: usize) -> Result<Answer> {
        let sample = &self.target.samples[index];
        let result = self.send(index, self.bytes_left()).await;
        let (success, body) = result.map_err(|fault| explain(self.target, sample, &fault))?;
        self.record(index, &success, &body, self.bytes_left())
    }

    async fn send_together(&mut self, indexes: &[usize]) -> Result<(Vec<Answer>, Burst)> {
        let max_bytes = self.bytes_left() / indexes.len();
        let started = Instant::now();
        let results = join_all(indexes.iter().map(|&index| self.send(index, max_bytes))).await;
        let ms = millis(started.elapsed());
        let (mut answers, mut traces) = (Vec::new(), Vec::new());
        for (&sample, result) in indexes.iter().zip(results) {
            let mut trace = Trace {
                sample,
                timing: String::new(),
                stream_ms: 0.0,
            };
            match result {
                Ok((success, body)) => {
                    answers.push(self.record(sample, &success, &body, max_bytes)?);
                    trace.timing = header(&success, "server-timing");
                    trace.stream_ms = millis(success.latency - success.head);
                }
                Err(fault) => answers.push(self.to_failed_answer(sample, &fault, indexes.len())?),
            }
            traces.push(trace);
        }
        Ok((answers, Burst { traces, ms }))
    }

    /// Keeps one byte more than `max_bytes` of a body that is too large.
    async fn send(&self, index: usize, max_bytes: usize) -> Result<(Success, Vec<u8>), Fault> {
        let mut body = Vec::new();
        let keep = |data: &[u8]| body.extend_from_slice(&data[..data.len().min(max_bytes + 1 - body.len())]);
        let sample = &self.target.samples[index];
        let success = exchange_and_read(self.target, sample, self.plan.timeout(), true, keep).await?;
        Ok((success, body))
    }

    fn bytes_left(&self) -> usize {
        MAX_BYTES - self.bytes
    }

    fn record(&mut self, sample: usize, success: &Success, body: &[u8], max_bytes: usize) -> Result<Answer> {
        if body.len() > max_bytes {
            let problem = anyhow!("the answers exceed {} MiB in total", MAX_BYTES >> 20);
            return Err(Failure::from(problem).hint("use fewer or smaller samples, or lower --concurrency"));
        }
        self.bytes += body.len();
        if let Ok(settings) = serde_json::from_str(&header(success, RouteSettings::HEADER)) {
            self.settings = Some(settings);
        }
        Ok(Answer {
            sample,
            value: answers::decode(&header(success, CONTENT_TYPE.as_str()), body),
            error: None,
        })
    }

    /// Returns an error if the fault says nothing about the model.
    fn to_failed_answer(&self, sample: usize, fault: &Fault, concurrency: usize) -> Result<Answer> {
        let detail = fault.detail.lines().next().unwrap_or_default();
        let error = match fault.cause {
            Cause::Status(status) => format!("status {}: {detail}", status.as_u16()),
            Cause::Stream => format!("error in the stream: {detail}"),
            Cause::Connect | Cause::Disconnect | Cause::Timeout => {
                return Err(explain(self.target, &self.target.samples[sample], fault));
            }
        };
        if matches!(fault.cause, Cause::Status(status) if matches!(status.as_u16(), 408 | 429 | 503)) {
            return Err(Failure::from(anyhow!(
                "the service cannot take {concurrency} requests at once: lower the option `concurrency`, or raise \
                 the timeout of the service ({})",
                mosec_types::text::sanitize(&error)
            )));
        }
        Ok(Answer {
            sample,
            value: Value::Null,
            error: Some(error),
        })
    }

    /// Returns no text if the gateway does not show its metrics.
    async fn read_metrics(&self) -> String {
        let read = async {
            let response = self
                .target
                .client
                .send(self.target.metrics_request()?)
                .await
                .ok()?;
            let body = Limited::new(response.into_body(), MAX_METRICS_BYTES);
            String::from_utf8(body.collect().await.ok()?.to_bytes().into()).ok()
        };
        let text = tokio::time::timeout(self.plan.timeout(), read).await;
        text.ok().flatten().unwrap_or_default()
    }
}

/// Joins all lines of a header.
fn header(success: &Success, name: &str) -> String {
    let lines = success.headers.get_all(name).into_iter();
    let lines: Vec<_> = lines
        .map(|line| String::from_utf8_lossy(line.as_bytes()))
        .collect();
    lines.join(", ")
}
