//! Finds and pins the `model_files` that have a `path`. [`upload()`] sends them to the control plane (ADR 63).

mod upload;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use mosec_bundle::weights::{FileList, LocalFiles, Total};
use mosec_bundle::{format_size, id_of};
use mosec_cli::failure::Result;
use mosec_cli::format::count;
use mosec_cli::terminal::{Progress, sanitize};
use mosec_types::PipelineSpec;
use mosec_types::feature::Feature;
use mosec_types::spec::{ModelFiles, ModelKind};

pub(crate) use self::upload::upload;
use super::features;
use super::requirements::below;
use crate::connect::Cluster;

/// The files of all paths of a pipeline, before they are read.
#[derive(Default)]
pub(super) struct Found {
    /// An entry that several stages have is here once.
    entries: Vec<(ModelFiles, LocalFiles)>,
    /// The paths that the bundle of the code leaves out.
    pub(super) in_source: BTreeSet<PathBuf>,
}

/// The files of one path, with their hashes.
pub(crate) struct Weights {
    name: String,
    files: LocalFiles,
    list: FileList,
}

impl Found {
    pub(super) fn new(spec: &PipelineSpec) -> Result<Self> {
        let (source, mut found) = (Path::new(&spec.source.dir), Self::default());
        for stage in &spec.stages {
            let at = || format!("stage {}: model_files", stage.name);
            for model in &stage.model_files {
                if model.kind() == ModelKind::Path && found.entries.iter().all(|(other, _)| other != model) {
                    let files = LocalFiles::find(&source.join(&model.path), &model.include, &model.exclude)
                        .with_context(at)?;
                    // With `--no-bundle`, only the nodes may have the source.
                    if source.exists() {
                        found.in_source.extend(files.paths_in(source).with_context(at)?);
                    }
                    found.entries.push((model.clone(), files));
                }
            }
        }
        Ok(found)
    }

    /// Returns the `path` of each file, and its name on the nodes.
    pub(super) fn names(&self) -> impl Iterator<Item = (&str, &PathBuf)> {
        self.entries
            .iter()
            .flat_map(|(model, files)| files.names().map(|name| (model.name(), name)))
    }

    /// Reads all files, and sets the `digest` of their entries. Blocks. `source`: the directory of the code on this host.
    pub(super) async fn pin(
        self,
        cluster: &Cluster,
        spec: &mut PipelineSpec,
        source: &Path,
    ) -> Result<Vec<Weights>> {
        let mut total = Total::default();
        for (model, files) in &self.entries {
            total
                .add(files.names().len(), files.size())
                .with_context(|| format!("model_files: {model}"))?;
        }
        let mut all = Vec::new();
        for (model, files) in self.entries {
            // The place of a checkout is no change of the pipeline.
            let path = match Path::new(&model.path) {
                path if path.is_absolute() => below(source, path).to_string_lossy().into_owned(),
                _ => model.path.clone(),
            };
            // The directory of a version, such as `1`, would look like a count in messages.
            let name = match path.parse::<u64>() {
                Ok(_) => format!("./{path}"),
                Err(_) => sanitize(&path),
            };
            let (size, mut progress) = (files.size(), Progress::new());
            let at = || format!("model_files: {name}");
            let mut list = files
                .list(|done| show(&mut progress, &format!("reading {name}"), done, size))
                .with_context(at)?;
            if list.has_attributes() {
                if features::has_file_attributes(cluster).await? {
                    spec.required_features
                        .insert(Feature::FileAttributes.name().into());
                } else {
                    list.remove_attributes();
                    progress.print_line(&format!(
                        "warning: {name} loses its executable bits and empty directories: deploy it again when all \
                         processes run 0.4.0 or later"
                    ));
                }
            }
            let id = id_of(&list.encode().with_context(at)?);
            progress.print_line(&format!(
                "pinned {name} ({}, {}) as {}",
                count(list.files.len() as u64, "file"),
                format_size(size),
                id.short()
            ));
            let entries = spec.stages.iter_mut().flat_map(|stage| &mut stage.model_files);
            for entry in entries.filter(|entry| **entry == model) {
                (entry.path, entry.digest) = (path.clone(), id.to_string());
            }
            all.push(Weights { name, files, list });
        }
        Ok(all)
    }
}

fn show(progress: &mut Progress, action: &str, done: u64, size: u64) {
    let share = format!("{}% of {}", done * 100 / size.max(1), format_size(size));
    progress.show_with_details(action, &[share]);
}
