//! The revision log of a pipeline: its revisions, who deployed them, and their outcomes. `mosectl history` shows
//! it, and users can roll back to any earlier revision in it.

use std::sync::Arc;

use mosec_types::topology::Phase;
use mosec_types::{PipelineSpec, Revision};
use serde::{Deserialize, Serialize};

use super::audit::Origin;
use super::stage_nodes::StageNodes;

/// Number of recent revisions that a pipeline keeps, and maximum number of its different specifications. Limits the memory
/// for specifications, and the disk space for code.
pub const MAX_RECORDS: usize = 10;

/// One revision of a pipeline.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RevisionRecord {
    pub revision: Revision,
    pub spec: Arc<PipelineSpec>,
    pub origin: Origin,
    /// For a rollback, the revision whose specification it uses.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rollback_of: Option<Revision>,
    /// Nodes on which the stages have served. Empty unless the revision has `model_files`.
    #[serde(default, skip_serializing_if = "StageNodes::is_empty")]
    pub stage_nodes: Arc<StageNodes>,
    pub outcome: Outcome,
}

/// The outcome of a revision.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Outcome {
    Starting,
    Canary,
    Rolling,
    Serving,
    /// The revision served until another revision replaced it.
    Replaced {
        by: Revision,
    },
    /// A newer revision was deployed during its rollout. Added in format 2: earlier formats record it as
    /// failed.
    Superseded {
        by: Revision,
    },
    Failed {
        reason: String,
    },
}

impl Outcome {
    /// Returns whether the revision serves or is being rolled out.
    fn is_running(&self) -> bool {
        matches!(
            self,
            Self::Starting | Self::Canary | Self::Rolling | Self::Serving
        )
    }

    fn has_served(&self) -> bool {
        matches!(self, Self::Serving | Self::Replaced { .. })
    }

    pub fn name(&self) -> &'static str {
        match self {
            Self::Starting => "starting",
            Self::Canary => "canary",
            Self::Rolling => "rolling",
            Self::Serving => "serving",
            Self::Replaced { .. } => "replaced",
            Self::Superseded { .. } => "superseded",
            Self::Failed { .. } => "failed",
        }
    }
}

/// The revisions of one pipeline, oldest first.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(transparent)]
pub struct RevisionLog(Vec<RevisionRecord>);

impl RevisionLog {
    pub fn records(&self) -> &[RevisionRecord] {
        &self.0
    }

    pub fn find(&self, revision: Revision) -> Option<&RevisionRecord> {
        self.0.iter().find(|record| record.revision == revision)
    }

    pub(super) fn find_mut(&mut self, revision: Revision) -> Option<&mut RevisionRecord> {
        self.0.iter_mut().find(|record| record.revision == revision)
    }

    /// Returns the revision that served before the current one.
    pub fn previously_serving(&self) -> Option<&RevisionRecord> {
        let served = |record: &&RevisionRecord| matches!(record.outcome, Outcome::Replaced { .. });
        self.0.iter().rev().find(served)
    }

    /// Adds a starting revision. If the log is full, removes the oldest revision that does not serve.
    pub(crate) fn add_revision(&mut self, record: RevisionRecord) {
        self.0.push(record);
        if self.0.len() > MAX_RECORDS {
            self.remove_oldest();
        }
    }

    /// Like [`Self::add_revision`], but also keeps one revision of each earlier specification. Only a new specification
    /// can therefore remove another one.
    pub(crate) fn add_revision_keeping_versions(&mut self, record: RevisionRecord) {
        self.0.push(record);
        // The serving revision always counts among the recent ones.
        let mut old = self.0.len().saturating_sub(MAX_RECORDS);
        old += usize::from(
            self.0[..old]
                .iter()
                .any(|record| record.outcome == Outcome::Serving),
        );
        for index in (0..old).rev() {
            if self.is_redundant(&self.0[index]) {
                self.0.remove(index);
            }
        }
        while self.count_specifications() > MAX_RECORDS {
            self.remove_oldest();
        }
    }

    fn count_specifications(&self) -> usize {
        let is_first = |&index: &usize| {
            self.0[..index]
                .iter()
                .all(|earlier| earlier.spec != self.0[index].spec)
        };
        (0..self.0.len()).filter(is_first).count()
    }

    /// Returns whether the revision has ended, and another one with its specification is a better target of a rollback.
    /// A revision that has served is better than one that has not, and otherwise the newer one is.
    fn is_redundant(&self, record: &RevisionRecord) -> bool {
        let rank = |record: &RevisionRecord| (record.outcome.has_served(), record.revision);
        let is_better = |other: &RevisionRecord| rank(other) > rank(record) && other.spec == record.spec;
        !record.outcome.is_running() && self.0.iter().any(is_better)
    }

    fn remove_oldest(&mut self) {
        let oldest = self
            .0
            .iter()
            .position(|record| record.outcome != Outcome::Serving);
        self.0.remove(oldest.unwrap_or(0));
    }

    /// Records that a newer revision replaced this one during its rollout.
    pub(crate) fn supersede(&mut self, revision: Revision, by: Revision) {
        if let Some(record) = self.find_mut(revision) {
            record.outcome = Outcome::Superseded { by };
        }
    }

    /// Records a revision's phase. A revision that starts to serve replaces the previous one.
    pub(crate) fn record_phase(&mut self, revision: Revision, phase: &Phase) {
        for record in &mut self.0 {
            record.outcome = match (phase, &record.outcome) {
                (Phase::Failed { reason }, _) if record.revision == revision => Outcome::Failed {
                    reason: reason.clone(),
                },
                (Phase::Serving, _) if record.revision == revision => Outcome::Serving,
                (Phase::Canary, _) if record.revision == revision => Outcome::Canary,
                (Phase::Rolling, _) if record.revision == revision => Outcome::Rolling,
                (Phase::Serving, Outcome::Serving) => Outcome::Replaced { by: revision },
                _ => continue,
            };
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures::{pipeline, stage};

    fn record(revision: u64) -> RevisionRecord {
        RevisionRecord {
            revision: Revision(revision),
            spec: Arc::new(pipeline("p", vec![stage("A", 1)])),
            origin: Origin::default(),
            rollback_of: None,
            stage_nodes: Arc::default(),
            outcome: Outcome::Starting,
        }
    }

    fn failed() -> Phase {
        Phase::Failed { reason: "why".into() }
    }

    fn outcomes(log: &RevisionLog) -> Vec<(u64, &'static str)> {
        let row = |record: &RevisionRecord| (record.revision.0, record.outcome.name());
        log.records().iter().map(row).collect()
    }

    #[test]
    fn previous_serving_revision_is_found() {
        let mut log = RevisionLog::default();
        assert_eq!(log.previously_serving(), None);
        for (revision, phase) in [
            (3, Phase::Serving),
            (5, failed()),
            (8, Phase::Serving),
            (9, failed()),
        ] {
            log.add_revision(record(revision));
            log.record_phase(Revision(revision), &phase);
        }
        let expected = [(3, "replaced"), (5, "failed"), (8, "serving"), (9, "failed")];
        assert_eq!(outcomes(&log), expected);
        assert_eq!(log.records()[0].outcome, Outcome::Replaced { by: Revision(8) });
        assert_eq!(
            log.previously_serving().map(|record| record.revision),
            Some(Revision(3))
        );
        assert!(log.find(Revision(5)).is_some() && log.find(Revision(4)).is_none());
    }

    #[test]
    fn log_is_limited_and_keeps_the_serving_revision() {
        let mut log = RevisionLog::default();
        for revision in 1..=30 {
            log.add_revision(record(revision));
            let phase = if revision == 2 { Phase::Serving } else { failed() };
            log.record_phase(Revision(revision), &phase);
        }
        assert_eq!(log.records().len(), MAX_RECORDS);
        let first = log.find(Revision(2)).expect("it serves");
        assert_eq!(first.outcome, Outcome::Serving);
        assert_eq!(outcomes(&log)[1].0, 22, "only the newest failures are kept");
    }
}
