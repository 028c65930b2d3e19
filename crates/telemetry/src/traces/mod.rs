//! OpenTelemetry traces (ADR 72). A [`Tracer`] begins an [`OpenSpan`] for a request or a call, whose context travels in
//! headers. Ended spans wait in a bounded queue, from which a thread sends them to the receiver.

mod budget;
mod context;
mod export;
mod options;
mod span;
mod tracer;

pub use opentelemetry::KeyValue;

pub use self::options::TraceOptions;
pub use self::span::{EndedSpan, OpenSpan};
pub use self::tracer::Tracer;
