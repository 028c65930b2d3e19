//! Records the phases of revisions, and limits the number of old ones.

use mosec_types::topology::Phase;
use mosec_types::{PipelineName, Revision};

use crate::state::limits::{MAX_FAILED, MAX_RETIRING};
use crate::state::model::Model;

/// Removes the oldest failed and retiring revisions beyond [`MAX_FAILED`] and [`MAX_RETIRING`].
pub(super) fn remove_old_revisions(model: &mut Model, pipeline: &PipelineName) {
    let is_retiring = |revision: &Revision| model.rollouts[revision].deployment.phase == Phase::Retiring;
    let revisions = model.revisions_of(pipeline).into_iter();
    let (retiring, mut failed): (Vec<_>, Vec<_>) = revisions.partition(is_retiring);
    failed.retain(|revision| !model.rollouts[revision].deployment.phase.needs_replicas());
    let old_failures = failed.iter().rev().skip(MAX_FAILED);
    for revision in old_failures.chain(retiring.iter().rev().skip(MAX_RETIRING)) {
        model.rollouts.remove(revision);
    }
}

pub(super) fn record_phase(model: &mut Model, pipeline: &PipelineName, revision: Revision, phase: &Phase) {
    if let Some(log) = model.revision_logs.get_mut(pipeline) {
        log.record_phase(revision, phase);
    }
}
