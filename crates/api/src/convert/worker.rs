//! Conversions of worker status.

use std::time::Duration;

use mosec_types::resources::MAX_GPUS;
use mosec_types::units::to_millis;
use mosec_types::worker::{TemplateStatus, trim_error};
use mosec_types::{
    ReplicaId, Revision, StageKey, StartPhase, StartProgress, WorkerState, WorkerStatus, WorkerUsage,
};

use super::{ConvertError, to_stage_index};
use crate::generated::proto;

impl From<&WorkerStatus> for proto::WorkerStatus {
    fn from(worker: &WorkerStatus) -> Self {
        let state = match worker.state {
            WorkerState::Starting => proto::WorkerState::Starting,
            WorkerState::Ready => proto::WorkerState::Ready,
            WorkerState::BackOff => proto::WorkerState::BackOff,
            WorkerState::Draining => proto::WorkerState::Draining,
            WorkerState::Replacing => proto::WorkerState::Replacing,
            WorkerState::Overdue => proto::WorkerState::Overdue,
        };
        Self {
            revision: worker.stage.revision.0,
            stage: worker.stage.stage.0.into(),
            replica: worker.replica.0,
            state: state.into(),
            pid: worker.pid,
            restarts: worker.restarts,
            failed_starts: worker.failed_starts,
            failing: worker.failing,
            flaky: worker.flaky,
            warnings: worker.warnings.clone(),
            unused_gpus: worker.unused_gpus.clone(),
            rank: worker.rank.map(Into::into),
            last_error: worker.last_error.as_deref().map(trim_error),
            usage: worker.usage.map(|usage| proto::WorkerUsage {
                memory_bytes: usage.memory_bytes,
                cpu_percent: usage.cpu_percent,
            }),
            start: worker.start.as_ref().map(|start| proto::StartProgress {
                phase: start.phase.name().into(),
                elapsed_ms: to_millis(start.elapsed),
                last_line: start.last_line.clone(),
            }),
        }
    }
}

impl TryFrom<proto::WorkerStatus> for WorkerStatus {
    type Error = ConvertError;

    fn try_from(message: proto::WorkerStatus) -> Result<Self, ConvertError> {
        let state = match proto::WorkerState::try_from(message.state) {
            Ok(proto::WorkerState::Starting) => WorkerState::Starting,
            Ok(proto::WorkerState::Ready) => WorkerState::Ready,
            Ok(proto::WorkerState::BackOff) => WorkerState::BackOff,
            Ok(proto::WorkerState::Draining) => WorkerState::Draining,
            Ok(proto::WorkerState::Replacing) => WorkerState::Replacing,
            Ok(proto::WorkerState::Overdue) => WorkerState::Overdue,
            Ok(proto::WorkerState::Unspecified) => return Err(ConvertError::missing("state")),
            Err(_) => return Err(ConvertError::unknown("state", message.state)),
        };
        let mut status = Self {
            stage: StageKey {
                revision: Revision(message.revision),
                stage: to_stage_index("stage", message.stage)?,
            },
            replica: ReplicaId(message.replica),
            state,
            pid: message.pid,
            restarts: message.restarts,
            failed_starts: message.failed_starts,
            failing: message.failing,
            flaky: message.flaky,
            last_error: message.last_error.map(|text| trim_error(&text)),
            usage: message.usage.map(|usage| WorkerUsage {
                memory_bytes: usage.memory_bytes,
                cpu_percent: usage.cpu_percent,
            }),
            start: message.start.and_then(start_progress),
            warnings: Vec::new(),
            unused_gpus: message.unused_gpus.into_iter().take(MAX_GPUS).collect(),
            rank: message.rank.map(TryInto::try_into).transpose()?,
        };
        for warning in &message.warnings {
            status.add_warning(warning);
        }
        Ok(status)
    }
}

/// Returns `None` for a phase of a later release.
fn start_progress(message: proto::StartProgress) -> Option<StartProgress> {
    Some(StartProgress {
        phase: StartPhase::ALL
            .into_iter()
            .find(|phase| phase.name() == message.phase)?,
        elapsed: Duration::from_millis(message.elapsed_ms),
        last_line: trim_error(&message.last_line),
    })
}

impl From<&TemplateStatus> for proto::TemplateStatus {
    fn from(template: &TemplateStatus) -> Self {
        Self {
            stage: Some(template.stage.into()),
            pid: template.pid,
            memory_bytes: template.memory_bytes,
            refusal: template.refusal.clone(),
        }
    }
}

impl proto::TemplateStatus {
    /// Returns `None` if the stage is missing or invalid.
    pub fn into_status(self) -> Option<TemplateStatus> {
        Some(TemplateStatus {
            stage: self.stage?.to_key()?,
            pid: self.pid,
            memory_bytes: self.memory_bytes,
            refusal: self.refusal,
        })
    }
}
