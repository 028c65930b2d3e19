//! The content of a line of the access log, and its JSON. Pure.

use std::net::IpAddr;
use std::ops::Range;
use std::time::Duration;

use hyper::{Method, Uri};
use mosec_telemetry::traces::OpenSpan;
use mosec_types::text::first_bytes;
use mosec_types::{ErrorCode, RequestId, Revision, Span, SpanKind};
use percent_encoding::{CONTROLS, percent_encode};
use serde::Serialize;
use tokio::time::Instant;

/// Maximum sizes of texts. They keep a line below 4 KiB, which a pipe accepts in one piece.
const MAX_METHOD_BYTES: usize = 32;
const MAX_TEXT_BYTES: usize = 256;

/// The facts about one request. Each is `None` until a step of the request knows it.
pub(crate) struct AccessLine {
    pub(super) client: IpAddr,
    pub(super) method: Option<String>,
    pub(super) path: Option<String>,
    pub(crate) request_id: Option<RequestId>,
    /// Set for the submission of a job, and for its attempts.
    pub(crate) job_id: Option<String>,
    pub(crate) attempt: Option<u32>,
    /// Name of the API key.
    pub(crate) key: Option<String>,
    pub(crate) route: Option<RouteNames>,
    /// Status in the head of the response.
    pub(crate) sent_status: Option<u16>,
    /// Status under which the metrics count the request.
    pub(crate) counted_status: Option<u16>,
    pub(crate) error: Option<&'static str>,
    /// Time of the wait for a stopped pipeline.
    pub(crate) start: Option<Range<Instant>>,
    queue: Option<Duration>,
    worker: Option<Duration>,
    pub(crate) first_byte: Option<Duration>,
    pub(crate) request_bytes: Option<u64>,
    pub(crate) response_bytes: u64,
    pub(crate) input_tokens: Option<u32>,
    pub(crate) output_tokens: Option<u32>,
    /// Set if traces are on.
    pub(crate) span: Option<OpenSpan>,
    /// Whether the request gets no line.
    pub(crate) is_omitted: bool,
}

/// The route of a request, and its owner.
pub(crate) struct RouteNames {
    pub(crate) path: String,
    pub(crate) host: Option<String>,
    pub(crate) model: Option<String>,
    pub(crate) pipeline: String,
    pub(crate) revision: Revision,
}

impl AccessLine {
    pub(crate) fn new(client: IpAddr) -> Self {
        Self {
            client: client.to_canonical(),
            method: None,
            path: None,
            request_id: None,
            job_id: None,
            attempt: None,
            key: None,
            route: None,
            sent_status: None,
            counted_status: None,
            error: None,
            start: None,
            queue: None,
            worker: None,
            first_byte: None,
            request_bytes: None,
            response_bytes: 0,
            input_tokens: None,
            output_tokens: None,
            span: None,
            is_omitted: false,
        }
    }

    /// Creates the line of a request. Keeps only the path of the URI, because its other parts may contain secrets.
    pub(crate) fn of_request(client: IpAddr, method: &Method, uri: &Uri) -> Self {
        let encoded = percent_encode(uri.path().as_bytes(), CONTROLS).flat_map(str::chars);
        Self {
            method: Some(first_bytes(method.as_str(), MAX_METHOD_BYTES).into()),
            path: Some(encoded.take(MAX_TEXT_BYTES).collect()),
            ..Self::new(client)
        }
    }

    /// Takes the times in queues and workers from the spans of all stages.
    pub(crate) fn set_spans(&mut self, spans: &[Span]) {
        let sum = |kinds: &[SpanKind]| {
            let matching = spans.iter().filter(|span| kinds.contains(&span.kind));
            let times = matching.map(|span| Duration::from_micros(span.micros.into()));
            times.reduce(Duration::saturating_add)
        };
        self.queue = sum(&[SpanKind::Queue, SpanKind::Batch]);
        self.worker = sum(&[SpanKind::Worker]);
    }

    pub(super) fn status(&self) -> u16 {
        let status = self.counted_status.or(self.sent_status);
        status.unwrap_or(ErrorCode::Cancelled.http_status())
    }

    /// Returns the line with its line feed. It has the keys of all other JSON logs.
    pub(super) fn to_json(&self, timestamp: &str, total: Duration) -> Vec<u8> {
        let route = self.route.as_ref();
        let short = |text| first_bytes(text, MAX_TEXT_BYTES);
        let fields = LineFields {
            message: "request",
            request_id: self.request_id.map(|id| id.to_hex()),
            trace_id: self
                .span
                .as_ref()
                .filter(|span| span.is_sampled())
                .map(OpenSpan::trace_id),
            job_id: self.job_id.as_deref(),
            attempt: self.attempt,
            client: self.client,
            key: self.key.as_deref().map(short),
            method: self.method.as_deref(),
            path: self.path.as_deref(),
            route: route.map(|route| short(&route.path)),
            host: route.and_then(|route| route.host.as_deref()),
            model: route.and_then(|route| route.model.as_deref()).map(short),
            pipeline: route.map(|route| route.pipeline.as_str()),
            revision: route.map(|route| route.revision.to_string()),
            status: self.status(),
            sent_status: self.sent_status,
            error: self.error,
            start_ms: self.start.as_ref().map(|time| millis(time.end - time.start)),
            queue_ms: self.queue.map(millis),
            worker_ms: self.worker.map(millis),
            first_byte_ms: self.first_byte.map(millis),
            total_ms: millis(total),
            request_bytes: self.request_bytes,
            response_bytes: self.response_bytes,
        };
        let record = Record {
            timestamp,
            level: "INFO",
            target: "access",
            fields,
        };
        let mut json = Vec::with_capacity(512);
        // Strings and numbers can always be written to a vector.
        let _ = serde_json::to_writer(&mut json, &record);
        json.push(b'\n');
        json
    }
}

#[derive(Serialize)]
struct Record<'a> {
    timestamp: &'a str,
    level: &'a str,
    target: &'a str,
    fields: LineFields<'a>,
}

#[derive(Serialize)]
struct LineFields<'a> {
    message: &'a str,
    request_id: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    trace_id: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    job_id: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    attempt: Option<u32>,
    client: IpAddr,
    key: Option<&'a str>,
    method: Option<&'a str>,
    path: Option<&'a str>,
    route: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    host: Option<&'a str>,
    model: Option<&'a str>,
    pipeline: Option<&'a str>,
    /// A string as in other logs, because some stores allow only one type for each name.
    revision: Option<String>,
    status: u16,
    sent_status: Option<u16>,
    error: Option<&'a str>,
    start_ms: Option<f64>,
    queue_ms: Option<f64>,
    worker_ms: Option<f64>,
    first_byte_ms: Option<f64>,
    total_ms: f64,
    request_bytes: Option<u64>,
    response_bytes: u64,
}

pub(super) fn millis(time: Duration) -> f64 {
    time.as_micros() as f64 / 1000.0
}

#[cfg(test)]
mod tests {
    use std::net::Ipv6Addr;

    use mosec_types::StageIndex;
    use proptest::prelude::*;
    use serde_json::Value;

    use super::*;

    const CLIENT: IpAddr = IpAddr::V6(Ipv6Addr::LOCALHOST);

    #[test]
    fn times_are_sums_of_all_stages_in_milliseconds() {
        let mut line = AccessLine::new(CLIENT);
        let span = |kind, stage, micros| Span::new(kind, StageIndex(stage), Duration::from_micros(micros));
        line.set_spans(&[
            span(SpanKind::Queue, 0, 1000),
            span(SpanKind::Worker, 0, 7),
            span(SpanKind::Link, 1, 50),
            span(SpanKind::Batch, 1, 200),
            span(SpanKind::Worker, 1, 30),
        ]);
        let json: Value = serde_json::from_slice(&line.to_json("T", Duration::from_secs(2))).unwrap();
        let times =
            ["queue_ms", "worker_ms", "total_ms", "start_ms"].map(|name| json["fields"][name].as_f64());
        assert_eq!(times, [Some(1.2), Some(0.037), Some(2000.0), None]);
    }

    proptest! {
        #[test]
        fn any_request_has_one_short_line_without_its_query(
            method in "[A-Z!#*|~]{1,80}",
            path in "[a/\"\\\\{}%é\u{85}\u{2028}]{0,900}",
            name in "[a\"\\\\é😀]{0,900}",
        ) {
            let uri: Uri = format!("http://u:secret@h/{path}?key=secret").parse().unwrap();
            let mut line = AccessLine::of_request(CLIENT, &method.parse().unwrap(), &uri);
            line.key = Some(name.clone());
            line.route = Some(RouteNames {
                host: None,
                path: name.clone(),
                model: Some(name.clone()),
                pipeline: "p".repeat(64),
                revision: Revision(u64::MAX),
            });
            let text = String::from_utf8(line.to_json("T", Duration::MAX)).unwrap();
            prop_assert!(text.len() <= 4096 && !text.contains("secret"));
            prop_assert_eq!(text.find(['\n', '\u{85}', '\u{2028}']), Some(text.len() - 1));
            let json: Value = serde_json::from_str(&text).unwrap();
            prop_assert!(name.starts_with(json["fields"]["model"].as_str().unwrap()));
        }
    }
}
