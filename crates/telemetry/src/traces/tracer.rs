//! Decides which requests are sampled, and begins their spans.

use std::fmt;
use std::sync::Arc;
use std::time::{Duration, Instant};

use hyper::HeaderMap;
use opentelemetry::KeyValue;
use opentelemetry::trace::{SpanContext, SpanId, SpanKind, TraceContextExt as _, TraceFlags, TraceId};
use opentelemetry_sdk::Resource;
use opentelemetry_sdk::trace::{
    BatchSpanProcessor, Config, SamplingDecision, ShouldSample, SpanProcessor as _,
};
use parking_lot::Mutex;
use percent_encoding::percent_decode_str;
use tokio::runtime::Handle;
use tokio::sync::oneshot;

use super::budget::Budget;
use super::context;
use super::export::{Exporter, variable};
use super::span::OpenSpan;

/// Maximum time by which a receiver that hangs delays the end of a process.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(2);

/// The source of a process's spans. Clones share their queue and their budget.
#[derive(Clone)]
pub struct Tracer {
    queue: Arc<BatchSpanProcessor>,
    sampler: Box<dyn ShouldSample>,
    budget: Arc<Mutex<Budget>>,
}

impl Tracer {
    pub(super) fn start(url: &str, runtime: &Handle) -> anyhow::Result<Self> {
        let mut queue = BatchSpanProcessor::builder(Exporter::new(url, runtime)?).build();
        queue.set_resource(&describe_process());
        Ok(Self {
            queue: Arc::new(queue),
            sampler: Config::default().sampler,
            budget: Arc::default(),
        })
    }

    /// Begins the span of a client's request, and makes it the parent in its headers.
    ///
    /// A request that is not sampled gets a context too, so that user code does not begin a trace of its own.
    pub fn begin_request(&self, headers: &mut HeaderMap) -> OpenSpan {
        let received = context::from_headers(headers);
        let client = received.span().span_context().clone();
        let (trace, parent) = match client.is_valid() {
            true => (client.trace_id(), client.span_id()),
            false => (TraceId::from(rand::random::<u128>().max(1)), SpanId::INVALID),
        };
        let sampling = self
            .sampler
            .should_sample(Some(&received), trace, "", &SpanKind::Server, &[], &[]);
        let is_sampled =
            sampling.decision == SamplingDecision::RecordAndSample && self.budget.lock().take(Instant::now());
        let flags = TraceFlags::default().with_sampled(is_sampled);
        let parent = SpanContext::new(trace, parent, flags, client.is_valid(), sampling.trace_state);
        let span = OpenSpan::new(self.queue.clone(), &parent, SpanKind::Server);
        span.write_headers(headers);
        span
    }

    /// Begins the span of a worker's call, if its header lines have a sampled parent.
    pub fn begin_call(&self, lines: &[u8]) -> Option<OpenSpan> {
        let parent = context::from_lines(lines).span().span_context().clone();
        parent
            .is_sampled()
            .then(|| OpenSpan::new(self.queue.clone(), &parent, SpanKind::Client))
    }

    /// Waits for a limited time until the ended spans are sent.
    pub async fn flush(&self) {
        let (queue, (sender, done)) = (self.queue.clone(), oneshot::channel());
        // The end of the runtime would wait for a task of `spawn_blocking`.
        let thread = std::thread::Builder::new().spawn(move || sender.send(queue.force_flush()).is_ok());
        if thread.is_err() || tokio::time::timeout(FLUSH_TIMEOUT, done).await.is_err() {
            tracing::warn!("stopping although the receiver of traces has not accepted the last spans");
        }
    }
}

impl fmt::Debug for Tracer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Tracer")
    }
}

/// Later attributes replace earlier ones.
fn describe_process() -> Resource {
    // The detector of the SDK does not decode them.
    let decode = |text: &str| percent_decode_str(text.trim()).decode_utf8_lossy().into_owned();
    let attributes = variable("OTEL_RESOURCE_ATTRIBUTES").unwrap_or_default();
    let pairs = attributes.split(',').filter_map(|pair| pair.split_once('='));
    Resource::builder_empty()
        .with_service_name("mosec")
        .with_attributes(mosec_os::host::short_name().map(|name| KeyValue::new("host.name", name)))
        .with_attributes(pairs.map(|(name, value)| KeyValue::new(decode(name), decode(value))))
        .with_attributes(variable("OTEL_SERVICE_NAME").map(|name| KeyValue::new("service.name", name)))
        .build()
}
