//! Reads and writes W3C trace context, in HTTP headers and in the `name:value` lines of a request. Pure.

use hyper::HeaderMap;
use hyper::header::HeaderValue;
use opentelemetry::Context;
use opentelemetry::propagation::{Extractor, TextMapPropagator as _};
use opentelemetry::trace::SpanContext;
use opentelemetry_sdk::propagation::TraceContextPropagator;

const PARENT: &str = "traceparent";
const STATE: &str = "tracestate";
/// Tells workers and agents that the gateway has traces on. Without it, `traceparent` is an ordinary header of the client.
const MARKER: &str = "mosec-traced";
/// The size of `tracestate` that W3C asks to pass on.
const MAX_STATE_BYTES: usize = 512;

pub(super) fn from_headers(headers: &HeaderMap) -> Context {
    let values = |name| headers.get_all(name).into_iter().map(HeaderValue::as_bytes);
    extract(values(PARENT).next_back(), values(STATE).collect())
}

/// Finds no context if the gateway has no traces, because only gateways limit their rate.
///
/// The last `traceparent` counts, because the `headers` of a call follow those of its request.
pub(super) fn from_lines(lines: &[u8]) -> Context {
    let values = |name| split(lines).filter_map(move |line| value_of(line, name));
    extract(
        values(MARKER).next().and(values(PARENT).next_back()),
        values(STATE).collect(),
    )
}

/// Replaces the context in the headers.
pub(super) fn write_headers(span: &SpanContext, headers: &mut HeaderMap) {
    headers.remove(STATE);
    for (name, value) in fields(span) {
        if let Ok(value) = HeaderValue::try_from(value) {
            headers.insert(name, value);
        }
    }
}

/// Returns the lines with this context in place of their own. Other lines keep their order and come first.
pub(super) fn write_lines(span: &SpanContext, lines: &[u8]) -> Vec<u8> {
    let is_other = |line: &&[u8]| {
        [PARENT, STATE, MARKER]
            .iter()
            .all(|name| value_of(line, name).is_none())
    };
    let mut result = split(lines).filter(is_other).collect::<Vec<_>>().concat();
    for (name, value) in fields(span) {
        result.extend(format!("{name}:{value}\n").bytes());
    }
    result
}

fn fields(span: &SpanContext) -> impl Iterator<Item = (&'static str, String)> {
    let parent = format!(
        "00-{}-{}-{:02x}",
        span.trace_id(),
        span.span_id(),
        span.trace_flags()
    );
    let fields = [
        (PARENT, parent),
        (STATE, span.trace_state().header()),
        (MARKER, "1".into()),
    ];
    fields.into_iter().filter(|(_, value)| !value.is_empty())
}

fn split(lines: &[u8]) -> impl DoubleEndedIterator<Item = &[u8]> {
    lines.split_inclusive(|&byte| byte == b'\n')
}

fn value_of<'a>(line: &'a [u8], name: &str) -> Option<&'a [u8]> {
    Some(
        line.strip_prefix(name.as_bytes())?
            .strip_prefix(b":")?
            .trim_ascii(),
    )
}

fn extract(parent: Option<&[u8]>, states: Vec<&[u8]>) -> Context {
    let Some(parent) = parent.filter(|parent| is_well_formed(parent)) else {
        return Context::new();
    };
    let state = &states.join(&b',');
    TraceContextPropagator::new().extract_with_context(&Context::new(), &Received { parent, state })
}

/// The SDK also accepts fields of other lengths, and with a sign. Only later versions may have further fields.
fn is_well_formed(parent: &[u8]) -> bool {
    let is_digit = |byte: &u8| matches!(byte, b'0'..=b'9' | b'a'..=b'f');
    let mut fields = parent.trim_ascii().split(|&byte| byte == b'-');
    let has_next = |length| {
        fields
            .next()
            .is_some_and(|field| field.len() == length && field.iter().all(is_digit))
    };
    [2, 32, 16, 2].into_iter().all(has_next) && (fields.next().is_none() || !parent.starts_with(b"00"))
}

struct Received<'a> {
    parent: &'a [u8],
    state: &'a [u8],
}

impl Extractor for Received<'_> {
    fn get(&self, key: &str) -> Option<&str> {
        match key {
            PARENT => str::from_utf8(self.parent).ok(),
            STATE if self.state.len() <= MAX_STATE_BYTES => str::from_utf8(self.state).ok(),
            _ => None,
        }
    }

    fn keys(&self) -> Vec<&str> {
        vec![PARENT, STATE]
    }
}

#[cfg(test)]
mod tests {
    use opentelemetry::trace::TraceContextExt as _;

    use super::*;

    #[test]
    fn only_a_parent_in_the_format_of_w3c_is_accepted() {
        let is_valid = |form: &str| {
            let parent = form.replace('T', &"a".repeat(31)).replace('S', &"b".repeat(15));
            extract(Some(parent.as_bytes()), vec![])
                .span()
                .span_context()
                .is_valid()
        };
        for form in ["00-0T-0S-01", "00-1T-1S-03", "01-1T-1S-00-more"] {
            assert!(is_valid(form), "{form}");
        }
        let invalid =
            "00-a-b-1 00-T-1S-01 00-1T-S-01 0-1T-1S-01 00-1T-1S-1 00-+T-1S-01 00-1T-1S-01- ff-1T-1S-01";
        for form in invalid.split(' ') {
            assert!(!is_valid(form), "{form}");
        }
    }

    #[test]
    fn lines_keep_one_context_after_the_other_headers() {
        let parent = format!("traceparent:00-{:032}-{:016}-01\n", 1, 2);
        let lines = format!(
            "@path:/\nmosec-traced:1\ntraceparent:x\ntracestate:a=1\n{parent}tracestate:b=2\ntraceparents:3\n"
        );
        let context = from_lines(lines.as_bytes());
        assert_eq!(
            String::from_utf8(write_lines(context.span().span_context(), lines.as_bytes())).unwrap(),
            format!("@path:/\ntraceparents:3\n{parent}tracestate:a=1,b=2\nmosec-traced:1\n")
        );
    }
}
