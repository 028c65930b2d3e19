//! Exports the steps of a sampled request as OpenTelemetry spans (ADR 72). Requests without a trace never get here.

mod timeline;

use std::sync::Arc;

use mosec_link::Payload;
use mosec_telemetry::traces::{EndedSpan, KeyValue, OpenSpan};
use mosec_types::spec::MAX_HEADER_BYTES;
use mosec_types::{NodeId, PipelineSpec, SpanKind, StageIndex};
use parking_lot::Mutex;
use tokio::time::Instant;

use self::timeline::{Step, Timeline};
use crate::request::{Outcome, Request, ResponseSink, Tunnel, job};

/// The stages that a traced request passes.
pub struct TracedStages {
    pub pipeline: Arc<PipelineSpec>,
    pub first: StageIndex,
    pub last: StageIndex,
    /// The node that runs the first stage if the request uses no link.
    pub own_node: Option<NodeId>,
}

impl Request {
    /// Gives workers the context of `parent`. If it is sampled, it gets a child for each step when the request ends.
    #[cold]
    pub fn add_to_trace(&mut self, parent: &OpenSpan, stages: TracedStages) {
        let lines = parent.write_lines(&self.headers);
        if lines.len() <= MAX_HEADER_BYTES {
            self.headers = lines.into();
        }
        if parent.is_sampled() {
            self.traced = true;
            let recorder = Recorder {
                parent: parent.clone(),
                timeline: Timeline::new(stages.first, stages.last, self.arrived),
                node: None,
                stages,
            };
            self.responder.wrap(|sink| TracedSink {
                sink,
                recorder: Mutex::new(recorder),
            });
        }
    }
}

/// Observes the response on its way to `sink`.
struct TracedSink {
    sink: Box<dyn ResponseSink>,
    recorder: Mutex<Recorder>,
}

impl ResponseSink for TracedSink {
    fn respond(self: Box<Self>, outcome: Outcome) {
        let recorder = self.recorder.into_inner();
        for step in recorder
            .timeline
            .steps(&outcome.spans, outcome.code, Instant::now())
        {
            recorder.export(step, outcome.code.is_ok());
        }
        self.sink.respond(outcome);
    }

    fn events(&self, events: Vec<Payload>) {
        self.sink.events(events);
    }

    fn progress(&self, progress: job::JobProgress) {
        self.sink.progress(progress);
    }

    fn connect(&self, tunnel: Tunnel) {
        self.recorder.lock().timeline.add_tunnel(Instant::now());
        self.sink.connect(tunnel);
    }

    fn set_node(&self, node: &NodeId) {
        self.recorder.lock().node = Some(node.clone());
    }

    fn is_wanted(&self) -> bool {
        self.sink.is_wanted()
    }

    fn takes_files(&self) -> bool {
        self.sink.takes_files()
    }

    fn can_resend(&self) -> bool {
        self.sink.can_resend()
    }
}

struct Recorder {
    parent: OpenSpan,
    stages: TracedStages,
    timeline: Timeline,
    /// The node that has responded over a link.
    node: Option<NodeId>,
}

impl Recorder {
    /// `has_result`: whether a node has certainly responded. An error may also mean that a link gave no response.
    fn export(&self, step: Step, has_result: bool) {
        let Some(stage) = self.stages.pipeline.stage(step.stage) else {
            return;
        };
        let mut attributes = vec![KeyValue::new("mosec.stage", stage.name.clone())];
        if step.kind == SpanKind::Worker && step.stage == self.stages.first && !step.is_repeated {
            let mut node = self.node.as_ref();
            if node.is_none() && has_result {
                node = self.stages.own_node.as_ref();
            }
            attributes.extend(node.map(|node| KeyValue::new("mosec.node", node.to_string())));
        }
        self.parent.add_child(EndedSpan {
            name: format!("{} {}", stage.name, step.kind.name()),
            time: step.time,
            attributes,
            error: step.error.map(|code| code.name().into()),
        });
    }
}
