//! A span from its beginning until it is queued for the receiver.

use std::ops::Range;
use std::sync::Arc;
use std::time::SystemTime;

use hyper::HeaderMap;
use opentelemetry::trace::{SpanContext, SpanId, SpanKind, Status};
use opentelemetry::{InstrumentationScope, KeyValue};
use opentelemetry_sdk::trace::{BatchSpanProcessor, SpanData, SpanProcessor as _};
use tokio::time::Instant;

use super::context;

/// A span that has an ID, so that it can be a parent. Only [`Self::end`] exports it.
#[derive(Clone)]
pub struct OpenSpan {
    queue: Arc<BatchSpanProcessor>,
    context: SpanContext,
    parent: SpanId,
    has_remote_parent: bool,
    kind: SpanKind,
    /// One moment on both clocks. A span and its children share it, so their times fit together exactly.
    clocks: (Instant, SystemTime),
}

/// The facts that are known at the end of a span.
pub struct EndedSpan {
    pub name: String,
    pub time: Range<Instant>,
    pub attributes: Vec<KeyValue>,
    /// The name of the error, if the span has failed. Texts of errors may contain secrets.
    pub error: Option<String>,
}

impl OpenSpan {
    pub(super) fn new(queue: Arc<BatchSpanProcessor>, parent: &SpanContext, kind: SpanKind) -> Self {
        let (id, state) = (
            SpanId::from(rand::random::<u64>().max(1)),
            parent.trace_state().clone(),
        );
        Self {
            queue,
            context: SpanContext::new(parent.trace_id(), id, parent.trace_flags(), false, state),
            parent: parent.span_id(),
            has_remote_parent: parent.is_remote(),
            kind,
            clocks: (Instant::now(), SystemTime::now()),
        }
    }

    pub fn is_sampled(&self) -> bool {
        self.context.is_sampled()
    }

    pub fn trace_id(&self) -> String {
        self.context.trace_id().to_string()
    }

    pub(super) fn write_headers(&self, headers: &mut HeaderMap) {
        context::write_headers(&self.context, headers);
    }

    /// Returns the header lines of a request with this span as their parent.
    pub fn write_lines(&self, lines: &[u8]) -> Vec<u8> {
        context::write_lines(&self.context, lines)
    }

    /// Exports a span below this one.
    pub fn add_child(&self, ended: EndedSpan) {
        let mut child = Self::new(self.queue.clone(), &self.context, SpanKind::Internal);
        child.clocks = self.clocks;
        child.end(ended);
    }

    /// Exports this span, which must be sampled. Never waits: if the queue is full, the span is dropped.
    pub fn end(self, mut ended: EndedSpan) {
        let (instant, time) = self.clocks;
        // One of the differences is zero.
        let to_system_time = |at: Instant| time + (at - instant) - (instant - at);
        ended
            .attributes
            .extend(ended.error.clone().map(|name| KeyValue::new("error.type", name)));
        self.queue.on_end(SpanData {
            span_context: self.context,
            parent_span_id: self.parent,
            parent_span_is_remote: self.has_remote_parent,
            span_kind: self.kind,
            name: ended.name.into(),
            start_time: to_system_time(ended.time.start),
            end_time: to_system_time(ended.time.end),
            attributes: ended.attributes,
            dropped_attributes_count: 0,
            events: Default::default(),
            links: Default::default(),
            status: ended.error.map_or(Status::Unset, Status::error),
            instrumentation_scope: InstrumentationScope::builder("mosec").build(),
        });
    }
}
