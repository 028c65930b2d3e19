//! Writes the spans of a request as entries of the header `server-timing`. Pure.

use std::fmt::Write as _;

use mosec_types::{PipelineSpec, Span};

/// If a request has this header with any value, its response has a `server-timing` header.
pub const TRACE_HEADER: &str = "mosec-trace";

/// Appends an entry for each kind of span and each stage.
pub fn write_spans(text: &mut String, pipeline: &PipelineSpec, spans: &[Span]) {
    for span in merge(spans) {
        let name = format!("{}-{}", span.kind.name(), span.stage.0 + 1);
        let stage = pipeline.stage(span.stage).map_or("", |stage| stage.name.as_str());
        write_entry(text, &name, Some(stage), span.micros);
    }
}

/// Adds up the spans of the same kind and stage. Keeps the order in which they first occur.
fn merge(spans: &[Span]) -> Vec<Span> {
    let mut merged: Vec<Span> = Vec::new();
    for span in spans {
        match merged
            .iter_mut()
            .find(|other| other.kind == span.kind && other.stage == span.stage)
        {
            Some(other) => other.micros = other.micros.saturating_add(span.micros),
            None => merged.push(*span),
        }
    }
    merged
}

/// Appends one entry, with its duration in milliseconds.
pub fn write_entry(text: &mut String, name: &str, description: Option<&str>, micros: u32) {
    if !text.is_empty() {
        text.push_str(", ");
    }
    text.push_str(name);
    if let Some(description) = description {
        let _ = write!(text, ";desc=\"{}\"", description.replace(['"', '\\'], ""));
    }
    let _ = write!(text, ";dur={}.{:03}", micros / 1000, micros % 1000);
}

#[cfg(test)]
mod tests {
    use mosec_types::{SpanKind, StageIndex};

    use super::*;

    #[test]
    fn spans_of_the_same_kind_and_stage_are_merged() {
        let span = |kind, stage, micros| Span {
            kind,
            stage: StageIndex(stage),
            micros,
        };
        let spans = [
            span(SpanKind::Queue, 0, 5),
            span(SpanKind::Agent, 0, 1),
            span(SpanKind::Worker, 0, 7),
            span(SpanKind::Agent, 0, 2),
            span(SpanKind::Agent, 1, 4),
        ];
        let micros: Vec<_> = merge(&spans).iter().map(|span| span.micros).collect();
        assert_eq!(micros, [5, 3, 7, 4]);
    }
}
