//! Creates the `server-timing` header, which shows where a request spent its time.

use std::time::Duration;

use hyper::header::{HeaderName, HeaderValue};
use hyper::{HeaderMap, Response};
use mosec_dispatch::timing::{TRACE_HEADER, write_entry, write_spans};
use mosec_types::{PipelineSpec, Span, SpanKind, StageIndex};

const SERVER_TIMING: HeaderName = HeaderName::from_static("server-timing");
/// A look-up with the text would parse it for each request.
static TRACE: HeaderName = HeaderName::from_static(TRACE_HEADER);

/// Adds a `server-timing` header if the request has asked for it, and returns whether it has.
pub(crate) fn add_server_timing<B>(
    response: &mut Response<B>,
    request_headers: &HeaderMap,
    pipeline: &PipelineSpec,
    spans: &[Span],
    total: Duration,
) -> bool {
    let is_wanted = request_headers.contains_key(&TRACE);
    // `parse` would reject the names of stages that are not ASCII.
    if is_wanted && let Ok(value) = HeaderValue::from_bytes(server_timing(pipeline, spans, total).as_bytes())
    {
        response.headers_mut().append(SERVER_TIMING, value);
    }
    is_wanted
}

/// Joins the lines of the gateway and of a worker with calls in this order, because many clients read only one line.
pub(crate) fn join_lines(headers: &mut HeaderMap) {
    let lines = Vec::from_iter(
        headers
            .get_all(SERVER_TIMING)
            .iter()
            .rev()
            .map(HeaderValue::as_bytes),
    );
    if lines.len() > 1
        && let Ok(value) = HeaderValue::from_bytes(&lines.join(&b", "[..]))
    {
        headers.insert(SERVER_TIMING, value);
    }
}

/// Returns a header with the time that a request has waited for the start of its pipeline, if it has asked for one.
pub(crate) fn of_start(request_headers: &HeaderMap, waited: Duration) -> Option<(HeaderName, HeaderValue)> {
    request_headers.get(&TRACE)?;
    let value = format!("start;dur={:.3}", waited.as_secs_f64() * 1000.0);
    Some((SERVER_TIMING, value.parse().ok()?))
}

/// Returns the value of the `server-timing` header. The time that the spans do not explain is that of the
/// gateway itself.
///
/// Durations are in milliseconds. For example, `queue-2;desc="Find_2";dur=0.120` is the time in the queue of
/// the second stage.
fn server_timing(pipeline: &PipelineSpec, spans: &[Span], total: Duration) -> String {
    let total_micros = u32::try_from(total.as_micros()).unwrap_or(u32::MAX);
    let gateway = Span::of_rest(SpanKind::Gateway, StageIndex(0), total, spans);
    let mut text = String::new();
    write_entry(&mut text, "total", None, total_micros);
    write_entry(&mut text, SpanKind::Gateway.name(), None, gateway.micros);
    write_spans(&mut text, pipeline, spans);
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_gateway_entry_is_the_time_without_spans() {
        let spec: PipelineSpec = serde_json::from_value(serde_json::json!({
            "name": "p", "source": {"dir": "/srv"}, "routes": [], "timeout": 1, "capacity": 1,
            "max_request_bytes": 1, "stages": [{
                "name": "a \"quoted\" \\ name", "module": "m", "class": "C", "replicas": 1, "max_batch_size": 1,
                "max_wait": 1, "timeout": 1, "attempts": 1, "mime": "x",
            }],
        }))
        .unwrap();
        let span = |micros| Span {
            kind: SpanKind::Worker,
            stage: StageIndex(0),
            micros,
        };
        let worker = "worker-1;desc=\"a quoted  name\"";
        for (spans, micros, expected) in [
            (vec![], 1_234, "total;dur=1.234, gateway;dur=1.234".to_owned()),
            (
                vec![span(1_000)],
                1_234,
                format!("total;dur=1.234, gateway;dur=0.234, {worker};dur=1.000"),
            ),
            // The spans may be longer than the total, because they are measured separately. There are no
            // negative durations.
            (
                vec![span(2_000)],
                1_234,
                format!("total;dur=1.234, gateway;dur=0.000, {worker};dur=2.000"),
            ),
            (
                vec![span(u32::MAX), span(1)],
                5,
                format!("total;dur=0.005, gateway;dur=0.000, {worker};dur=4294967.295"),
            ),
        ] {
            assert_eq!(
                server_timing(&spec, &spans, Duration::from_micros(micros)),
                expected
            );
        }
    }
}
