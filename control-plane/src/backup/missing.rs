//! Code and model files that a backup lacks, and the revisions that need them.

use std::collections::BTreeSet;
use std::fmt;

use mosec_scheduler::state::Model;
use mosec_types::{BundleId, PipelineName, PipelineSpec, Revision};

/// A bundle that no member could provide when the backup was created.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MissingBundle {
    pub bundle: BundleId,
    /// Whether it is a list or a part of model files.
    pub is_model: bool,
    /// The reason that the leader reported.
    pub reason: String,
    /// The revisions that use the bundle, including those that are only kept for a rollback.
    pub revisions: BTreeSet<(PipelineName, Revision)>,
    /// The subset of `revisions` that is running or being rolled out. After a restore, their workers start only on
    /// nodes that already have the code.
    pub needed_by: BTreeSet<(PipelineName, Revision)>,
}

impl MissingBundle {
    /// `lists`: the lists of model files in the backup, each with its parts.
    pub(super) fn new(
        bundle: BundleId,
        reason: String,
        model: &Model,
        lists: &[(BundleId, BTreeSet<BundleId>)],
    ) -> Self {
        let lists = lists.iter().filter(|(_, parts)| parts.contains(&bundle));
        let lists: BTreeSet<_> = lists.map(|(id, _)| *id).chain([bundle]).collect();
        let is_user = |spec: &PipelineSpec| {
            spec.source.bundle == Some(bundle) || !spec.file_lists().is_disjoint(&lists)
        };
        let logged = model.revision_logs.iter().flat_map(|(name, log)| {
            let records = log.records().iter();
            records.map(move |record| (name, record.revision, &*record.spec))
        });
        let rollouts = model.rollouts.values().map(|rollout| &rollout.deployment);
        let running = rollouts
            .clone()
            .filter(|deployment| deployment.phase.needs_replicas());
        let revision_using_bundle = |deployment: &mosec_types::topology::Deployment| {
            is_user(&deployment.spec).then(|| (deployment.spec.name.clone(), deployment.revision))
        };
        let logged = logged
            .filter(|(_, _, spec)| is_user(spec))
            .map(|(name, revision, _)| (name.clone(), revision));
        Self {
            bundle,
            is_model: !model.file_lists().is_disjoint(&lists),
            reason,
            revisions: logged.chain(rollouts.filter_map(revision_using_bundle)).collect(),
            needed_by: running.filter_map(revision_using_bundle).collect(),
        }
    }
}

impl fmt::Display for MissingBundle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let what = if self.is_model {
            "a part of the model files"
        } else {
            "the code"
        };
        write!(f, "{what} of {} is missing", List(&self.revisions))?;
        if !self.needed_by.is_empty() {
            write!(f, " (needed to run {})", List(&self.needed_by))?;
        }
        write!(f, ": {}", self.reason)
    }
}

/// Formats revisions as names and numbers.
struct List<'a>(&'a BTreeSet<(PipelineName, Revision)>);

impl fmt::Display for List<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (index, (name, revision)) in self.0.iter().enumerate() {
            let comma = if index == 0 { "" } else { ", " };
            write!(f, "{comma}{name} {}", revision.0)?;
        }
        Ok(())
    }
}
