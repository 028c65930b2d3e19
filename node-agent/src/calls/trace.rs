//! The OpenTelemetry span of a call (ADR 72).

use std::ops::Range;

use mosec_dispatch::{Request, TracedStages};
use mosec_telemetry::traces::{EndedSpan, KeyValue, OpenSpan, Tracer};
use mosec_types::{ErrorCode, NodeId};
use tokio::time::Instant;

use super::callee::Callee;
use super::frame::NewCall;

/// The tracer of an agent.
pub(super) struct CallTracer {
    pub(super) tracer: Tracer,
    pub(super) node: NodeId,
}

impl CallTracer {
    /// If the call belongs to a sampled request, begins its span, which becomes the parent for the callee.
    #[cold]
    pub(super) fn begin(&self, call: &mut NewCall) -> Option<Box<CallSpan>> {
        let span = self.tracer.begin_call(&call.lines)?;
        call.lines = span.write_lines(&call.lines).into();
        Some(Box::new(CallSpan {
            span,
            node: self.node.clone(),
        }))
    }
}

pub(super) struct CallSpan {
    span: OpenSpan,
    /// The node of the caller.
    node: NodeId,
}

impl CallSpan {
    pub(super) fn follow(&self, request: &mut Request, callee: &Callee) {
        let stages = TracedStages {
            pipeline: callee.caller.spec.clone(),
            first: callee.index,
            last: callee.index,
            own_node: Some(self.node.clone()),
        };
        request.add_to_trace(&self.span, stages);
    }

    #[cold]
    pub(super) fn end(self, callee: &Callee, status: u16, code: ErrorCode, time: Range<Instant>) {
        let error = match code {
            ErrorCode::Ok | ErrorCode::Cancelled => None,
            ErrorCode::Response => (status >= 400).then(|| status.to_string()),
            code => Some(code.name().into()),
        };
        self.span.end(EndedSpan {
            name: format!("call {}", callee.stage.name),
            time,
            attributes: vec![
                KeyValue::new("mosec.stage", callee.stage.name.clone()),
                KeyValue::new("mosec.node", self.node.to_string()),
                KeyValue::new("http.response.status_code", i64::from(status)),
            ],
            error,
        });
    }
}
