//! Exports the line of a request as its OpenTelemetry span.

use std::ops::Range;

use mosec_telemetry::traces::{EndedSpan, KeyValue};
use tokio::time::Instant;

use super::line::AccessLine;

/// Ends the span of a sampled request. The pages of the gateway get none.
pub(super) fn end(line: &mut AccessLine, time: Range<Instant>) {
    let is_page = line.route.is_none() && line.error.is_none();
    let Some(span) = line.span.take().filter(|span| span.is_sampled() && !is_page) else {
        return;
    };
    if let Some(time) = line.start.clone() {
        span.add_child(EndedSpan {
            name: "start".into(),
            time,
            attributes: Vec::new(),
            error: None,
        });
    }
    // Receivers group spans by name, so a client must not be able to invent names.
    let known = ["GET", "HEAD", "POST", "PUT", "PATCH", "DELETE", "OPTIONS"];
    let method = line.method.as_deref().filter(|method| known.contains(method));
    let method = line.attempt.map_or(method.unwrap_or("HTTP"), |_| "job");
    let status = line.status();
    // The server itself responds with 408 if it is too slow.
    let has_failed = matches!(status, 408 | 500..);
    span.end(EndedSpan {
        name: line
            .route
            .as_ref()
            .map_or(method.into(), |route| format!("{method} {}", route.path)),
        time,
        attributes: attributes(line),
        error: has_failed.then(|| line.error.map_or(status.to_string(), str::to_owned)),
    });
}

fn attributes(line: &AccessLine) -> Vec<KeyValue> {
    let route = line.route.as_ref();
    let texts = [
        ("client.address", Some(line.client.to_string())),
        ("http.request.method", line.method.clone()),
        ("url.path", line.path.clone()),
        ("http.route", route.map(|route| route.path.clone())),
        (
            "gen_ai.request.model",
            route.and_then(|route| route.model.clone()),
        ),
        ("mosec.pipeline", route.map(|route| route.pipeline.clone())),
        ("mosec.request_id", line.request_id.map(|id| id.to_hex())),
        ("mosec.job_id", line.job_id.clone()),
        ("mosec.key", line.key.clone()),
        ("mosec.error", line.error.map(str::to_owned)),
    ];
    let numbers = [
        ("http.response.status_code", Some(line.status().into())),
        ("http.request.body.size", line.request_bytes),
        ("http.response.body.size", Some(line.response_bytes)),
        ("gen_ai.usage.input_tokens", line.input_tokens.map(u64::from)),
        ("gen_ai.usage.output_tokens", line.output_tokens.map(u64::from)),
        ("mosec.job_attempt", line.attempt.map(u64::from)),
        ("mosec.revision", route.map(|route| route.revision.0)),
    ];
    let texts = texts.map(|(name, text)| Some(KeyValue::new(name, text?)));
    let numbers = numbers.map(|(name, number)| Some(KeyValue::new(name, i64::try_from(number?).ok()?)));
    let first_byte = line
        .first_byte
        .map(|time| KeyValue::new("mosec.first_byte_ms", super::line::millis(time)));
    texts
        .into_iter()
        .chain(numbers)
        .flatten()
        .chain(first_byte)
        .collect()
}
