//! Remembers the images that an agent has pulled or run, and decides which of them it still needs.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::os::unix::ffi::{OsStrExt as _, OsStringExt as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::Context as _;
use mosec_types::{PipelineName, Revision, Topology};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

const FILE_NAME: &str = "images.json";
const IDENTITY_FILE: &str = "identity-path";

/// The images by their reference. An agent without any record has no containers.
#[derive(Default)]
pub(super) struct Records {
    /// If `None`, a restart forgets the images.
    file: Option<PathBuf>,
    /// The content of the file. It is locked during a write.
    saved: Arc<tokio::sync::Mutex<Vec<u8>>>,
    images: BTreeMap<String, Record>,
}

#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
struct Record {
    /// Whether the runtime lacked the image before. Others are never removed.
    is_pulled: bool,
    /// The last revision of each pipeline that has used it.
    users: BTreeMap<PipelineName, Revision>,
}

impl Records {
    pub(super) fn load(dir: Option<&Path>) -> Self {
        let file = dir.map(|dir| dir.join(FILE_NAME));
        let content = file.as_ref().and_then(|file| std::fs::read(file).ok());
        // The entry for a damaged file makes the agent look for its containers.
        let parse = |content: Vec<u8>| {
            serde_json::from_slice(&content).unwrap_or_else(|_| [(String::new(), Record::default())].into())
        };
        Self {
            saved: Arc::new(content.clone().unwrap_or_default().into()),
            images: content.map(parse).unwrap_or_default(),
            file,
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.images.is_empty()
    }

    pub(super) fn is_used_by(&self, reference: &str, pipeline: &PipelineName) -> bool {
        self.images
            .get(reference)
            .is_some_and(|record| record.users.contains_key(pipeline))
    }

    pub(super) fn record_pull(&mut self, reference: &str) {
        self.images.entry(reference.into()).or_default().is_pulled = true;
    }

    pub(super) fn record_use(&mut self, reference: &str, pipeline: &PipelineName, revision: Revision) {
        let record = self.images.entry(reference.into()).or_default();
        let last = record.users.entry(pipeline.clone()).or_insert(revision);
        *last = revision.max(*last);
    }

    pub(super) fn forget(&mut self, reference: &str) {
        self.images.remove(reference);
    }

    /// Returns the images that `topology` does not need, and whether this agent has pulled them.
    pub(super) fn unused(&self, topology: &Topology) -> Vec<(String, bool)> {
        if topology.version == 0 {
            return Vec::new();
        }
        let specs = || topology.deployments.iter().map(|deployment| &deployment.spec);
        let running = topology.deployments.iter().filter(|it| !it.is_finished());
        let images = running
            .flat_map(|it| &it.spec.stages)
            .filter_map(|stage| stage.image());
        self.unused_beside(
            &images.map(|image| image.reference()).collect(),
            &specs().map(|spec| &spec.name).collect(),
        )
    }

    /// Besides the `current` images, each of the `pipelines` keeps its previous ones for a rollback.
    fn unused_beside(
        &self,
        current: &BTreeSet<String>,
        pipelines: &BTreeSet<&PipelineName>,
    ) -> Vec<(String, bool)> {
        let others = || {
            self.images
                .iter()
                .filter(|(reference, _)| !current.contains(*reference))
        };
        let mut previous = BTreeMap::new();
        for (pipeline, revision) in others().flat_map(|(_, record)| &record.users) {
            if pipelines.contains(pipeline) && previous.get(pipeline) < Some(&revision) {
                previous.insert(pipeline, revision);
            }
        }
        let is_previous = |record: &Record| {
            let mut users = record.users.iter();
            users.any(|(pipeline, revision)| previous.get(pipeline) == Some(&revision))
        };
        let unused = others().filter(|(_, record)| !is_previous(record));
        unused
            .map(|(reference, record)| (reference.clone(), record.is_pulled))
            .collect()
    }
}

/// Writes the records to their file if they have changed. This can take seconds while a runtime unpacks an image.
pub(super) async fn save(records: &Mutex<Records>) -> anyhow::Result<()> {
    let saved = records.lock().saved.clone();
    let mut saved = saved.lock_owned().await;
    let (file, content) = {
        let records = records.lock();
        (records.file.clone(), serde_json::to_vec(&records.images)?)
    };
    let Some(file) = file.filter(|_| content != *saved) else {
        return Ok(());
    };
    let write = move || {
        mosec_files::durable::write(&file, &content)
            .with_context(|| format!("cannot write {}", file.display()))?;
        *saved = content;
        Ok(())
    };
    mosec_tasks::spawn_blocking(write).await?
}

/// Records the directory that identifies the containers of this run. Returns that of the previous run, if it differs.
pub(super) fn replace_identity_path(data_dir: &Path, identity_dir: &Path) -> Option<PathBuf> {
    let (file, current) = (data_dir.join(IDENTITY_FILE), identity_dir.as_os_str().as_bytes());
    let previous = std::fs::read(&file).ok();
    if previous.as_deref() == Some(current) {
        return None;
    }
    if let Err(error) = mosec_files::durable::write(&file, current) {
        tracing::warn!(%error, "cannot write {}", file.display());
    }
    Some(OsString::from_vec(previous?).into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_pipeline_keeps_its_current_and_previous_images_across_restarts() {
        let dir = tempfile::tempdir().unwrap();
        let [kept, deleted] = ["kept", "deleted"].map(|name| name.parse::<PipelineName>().unwrap());
        let mut records = Records::load(Some(dir.path()));
        for (reference, pipeline, revision) in [
            ("first", &kept, 1),
            ("second", &kept, 2),
            ("second", &deleted, 5),
            ("third", &kept, 3),
            ("foreign", &deleted, 4),
        ] {
            if reference != "foreign" {
                records.record_pull(reference);
            }
            records.record_use(reference, pipeline, Revision(revision));
        }
        save(&Mutex::new(records)).await.unwrap();
        let records = Records::load(Some(dir.path()));
        let unused = records.unused_beside(&["third".into()].into(), &[&kept].into());
        assert_eq!(unused, [("first".into(), true), ("foreign".into(), false)]);
        assert_eq!(
            records.unused(&Topology::default()),
            [],
            "no topology has arrived yet"
        );
    }
}
