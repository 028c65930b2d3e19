//! Packs a pipeline's code and sends it to the control plane.

mod notes;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, anyhow};
use bytes::Bytes;
use mosec_bundle::{PackError, Packed, Reason, Selection};
use mosec_cli::failure::{Failure, Result};
use mosec_cli::options::Output;
use mosec_cli::terminal::{print_to_stderr, sanitize};
use mosec_manifest::Manifest;
use mosec_types::PipelineSpec;
use serde_json::json;

use super::images::has_only_images;
use super::weights::Found;
use crate::connect::Cluster;

const MODEL_HINT: &str = "upload weights with `model_files: {path: ...}`";

/// Returns the absolute path of the directory with a script's code, and the script's path relative to it.
///
/// `source`: directory to use instead of the one that contains the script.
pub(crate) fn locate_script(script: &Path, source: Option<&Path>) -> Result<(PathBuf, PathBuf)> {
    let resolve = |path: &Path| {
        let found = path.canonicalize();
        found.with_context(|| format!("there is no directory {}", path.display()))
    };
    let name = script
        .file_name()
        .ok_or_else(|| Failure::usage(format!("{} is not a script", script.display())))?;
    // Resolve only the script's directory, because the script itself may be a link to a file elsewhere.
    let absolute = std::path::absolute(script)?;
    let script_dir = resolve(absolute.parent().unwrap_or(Path::new("/")))?;
    let dir = match source {
        Some(source) => resolve(source)?,
        None => script_dir.clone(),
    };
    let relative = script_dir.strip_prefix(&dir).map(|path| path.join(name));
    let script = relative.map_err(|_| {
        let (script, dir) = (script.display(), dir.display());
        Failure::usage(format!("{script} is not in the --source directory {dir}"))
    })?;
    Ok((dir, script))
}

/// Packs the source directory of `spec` without `models`, and replaces it in `spec` with the bundle's id.
///
/// This blocks the thread, so call it only if no other task has to run at the same time.
pub(crate) fn pack(spec: &mut PipelineSpec, models: &BTreeSet<PathBuf>, max_bytes: u64) -> Result<Packed> {
    let dir = PathBuf::from(std::mem::take(&mut spec.source.dir));
    let selection = select(&dir, models)?;
    print_to_stderr(&notes::summary(&selection));
    let packed =
        mosec_bundle::pack_selection(&selection, max_bytes).map_err(|error| pack_failure(&dir, error))?;
    print_to_stderr(&format!(
        "packed {} ({} {}) as bundle {}, {}\n",
        dir.display(),
        packed.files,
        if packed.files == 1 { "file" } else { "files" },
        packed.id.short(),
        format_size(packed.bytes.len())
    ));
    spec.source.bundle = Some(packed.id);
    spec.validate_for_cluster().context("the pipeline is not valid")?;
    Ok(packed)
}

/// Prints the files that a deployment would upload, even if they would be too large.
pub(crate) fn list_files(spec: &PipelineSpec, output: Output) -> Result {
    let (dir, models) = (Path::new(&spec.source.dir), Found::new(spec)?);
    let selection = match has_only_images(spec) {
        true => Selection::default(),
        false => select(dir, &models.in_source)?,
    };
    let files: Vec<_> = selection.files().map(|path| path.display().to_string()).collect();
    let lines: String = files.iter().map(|path| format!("{path}\n")).collect();
    output.print(&json!({ "files": files }), &sanitize(&lines))?;
    print_to_stderr(&notes::details(&selection));
    for (path, name) in models.names() {
        print_to_stderr(&sanitize(&format!("model file of {path}: {}\n", name.display())));
    }
    Ok(())
}

fn select(dir: &Path, models: &BTreeSet<PathBuf>) -> Result<Selection> {
    let mut selection =
        mosec_bundle::select_without(dir, models).map_err(|error| pack_failure(dir, error))?;
    // Otherwise, saving the output of `mosectl manifest` would change the code.
    selection.leave_out_files(&Reason::Generated, is_manifest_of_script);
    Ok(selection)
}

fn is_manifest_of_script(file: &Path) -> bool {
    let names_script = |text: String| {
        let parse = || Manifest::parse(&text, "", Path::new("/"));
        // Parsing all YAML files of a project would be slow.
        ["pipeline", "stages", "script"]
            .iter()
            .all(|key| text.contains(key))
            && parse().is_ok_and(|manifest| manifest.spec.source.main.is_some())
    };
    file.extension().is_some_and(|end| end == "yaml" || end == "yml")
        && mosec_files::text::read(file).is_ok_and(names_script)
}

/// Stores a bundle on a majority of the control plane's members. `max_bytes`: the limit of the leader, if it is known.
pub(crate) async fn upload(cluster: &Cluster, packed: Packed, max_bytes: Option<u64>) -> Result {
    let size = packed.bytes.len();
    let stored = cluster
        .client
        .put_bundle(packed.id, Bytes::from(packed.bytes))
        .await;
    // The limit does not apply to a bundle that the members already have.
    if stored.is_err() {
        check_size(size, max_bytes)?;
    }
    Ok(stored.with_context(|| format!("cannot store bundle {}", packed.id.short()))?)
}

/// Returns an error with the remedies if a bundle exceeds the limit of the control plane.
pub(crate) fn check_size(size: usize, max_bytes: Option<u64>) -> Result {
    let Some(max_bytes) = max_bytes.filter(|&max_bytes| size as u64 > max_bytes) else {
        return Ok(());
    };
    let error = anyhow!("the bundle is larger than {max_bytes} bytes, the maximum of the control plane");
    let mut hint = format!("exclude files in .mosecignore, {MODEL_HINT}");
    if size as u64 <= mosec_bundle::MAX_BYTES {
        let needed = size.div_ceil(1 << 20);
        hint += &format!(", or start each member with `mosec-control-plane --max-bundle-mib {needed}`");
    }
    Err(Failure::from(error).hint(hint))
}

fn pack_failure(dir: &Path, error: PackError) -> Failure {
    // The option only limits the compressed size. The other limits are fixed.
    let remedies = match error {
        PackError::TooLarge {
            state: "compressed", ..
        } => format!("{MODEL_HINT}, increase --max-bundle-size, or "),
        PackError::TooLarge { .. } => format!("{MODEL_HINT}, or "),
        _ => String::new(),
    };
    let failure = Failure::from(anyhow::Error::from(error).context(format!("cannot pack {}", dir.display())));
    failure.hint(remedies + "use --no-bundle if the nodes already have the code")
}

fn format_size(bytes: usize) -> String {
    match bytes {
        0..1_048_576 => format!("{:.1} KiB", bytes as f64 / 1024.0),
        _ => format!("{:.1} MiB", bytes as f64 / 1_048_576.0),
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn scripts_are_located_relative_to_their_source_directory() {
        let root = tempfile::tempdir().unwrap();
        let root = root.path().canonicalize().unwrap();
        let service = root.join("services/ocr");
        fs::create_dir_all(&service).unwrap();
        let script = service.join("server.py");
        let found = locate_script(&script, None).unwrap();
        assert_eq!(found, (service.clone(), "server.py".into()));
        let found = locate_script(&script, Some(&root)).unwrap();
        assert_eq!(found, (root.clone(), "services/ocr/server.py".into()));
        let elsewhere = locate_script(&root.join("server.py"), Some(&service))
            .unwrap_err()
            .to_string();
        assert!(elsewhere.contains("is not in "), "{elsewhere}");
        let missing = locate_script(&root.join("no/server.py"), None)
            .unwrap_err()
            .to_string();
        assert!(missing.contains("there is no directory"), "{missing}");
    }

    #[test]
    fn a_higher_limit_is_proposed_only_if_members_accept_it() {
        let error = |size| format!("{:?}", check_size(size, Some(64 << 20)).unwrap_err());
        assert!(check_size(64 << 20, Some(64 << 20)).is_ok());
        assert!(error((64 << 20) + 1).contains("--max-bundle-mib 65`"));
        assert!(!error(2 << 30).contains("--max-bundle-mib"));
    }
}
