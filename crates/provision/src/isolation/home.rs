//! A home directory for each pipeline, where libraries keep models and compiled code.
//!
//! Caches contain code, so pipelines must not share one. A new home starts with links to the models in the agent's home,
//! which workers have downloaded without isolation.

use std::fs;
use std::io;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};

use mosec_files::durable;
use mosec_types::PipelineName;
use parking_lot::Mutex;

use super::rules::Paths;

/// Directories in a home with models.
const MODEL_CACHES: [&str; 12] = [
    ".cache/clip",
    ".cache/huggingface",
    ".cache/llama.cpp",
    ".cache/modelscope",
    ".cache/torch",
    ".cache/whisper",
    ".EasyOCR",
    ".insightface",
    ".keras",
    ".paddleocr",
    ".paddlex",
    ".u2net",
];
/// Smaller files are copied, because libraries rewrite their locks and references.
const MIN_LINKED_BYTES: u64 = 64 * 1024;
/// Endings of unfinished downloads. A library could not continue one through a link.
const UNFINISHED: [&str; 2] = ["incomplete", "downloadInProgress"];
/// Name of a home until it is complete. No pipeline can have this name.
const NEW_HOME: &str = ".new";

/// The directory with the homes. It is locked while one is created.
#[derive(Debug)]
pub(super) struct Homes(Mutex<PathBuf>);

impl Homes {
    pub(super) fn open(dir: PathBuf) -> io::Result<Self> {
        durable::create_dir(&dir)?;
        Ok(Self(Mutex::new(dir)))
    }

    /// Returns the home of a pipeline, and creates it if necessary. Blocks.
    pub(super) fn ensure(
        &self,
        pipeline: &PipelineName,
        agent_home: &Path,
        paths: &Paths,
    ) -> io::Result<PathBuf> {
        let dir = self.0.lock();
        let home = dir.join(pipeline.as_str());
        if home.exists() {
            return Ok(home);
        }
        // Several agents of one user may share the directory.
        let new = tempfile::Builder::new().prefix(NEW_HOME).tempdir_in(&*dir)?;
        fs::create_dir(new.path().join(".cache"))?;
        for name in MODEL_CACHES {
            if let Ok(original) = agent_home.join(name).canonicalize()
                && let Err(error) = mirror(&original, &new.path().join(name), paths)
            {
                tracing::warn!(%pipeline, path = %original.display(), %error, "cannot link all cached models");
            }
        }
        match fs::rename(new.path(), &home) {
            Err(error) if !home.exists() => Err(error),
            _ => Ok(home),
        }
    }
}

/// Recreates `original` as `copy`, with links in place of large files. Leaves out what pipelines may not read.
fn mirror(original: &Path, copy: &Path, paths: &Paths) -> io::Result<()> {
    let is_unfinished = original
        .extension()
        .is_some_and(|ending| UNFINISHED.iter().any(|known| ending == *known));
    if is_unfinished || !paths.is_readable(original) {
        return Ok(());
    }
    // The operator shares this directory. The agent must not read it, because workers can change it at any time.
    if paths.is_writable(original) {
        return symlink(original, copy);
    }
    let metadata = fs::symlink_metadata(original)?;
    if metadata.is_symlink() {
        symlink(fs::read_link(original)?, copy)
    } else if metadata.is_dir() {
        fs::create_dir(copy)?;
        fs::read_dir(original)?.try_for_each(|entry| {
            let name = entry?.file_name();
            mirror(&original.join(&name), &copy.join(&name), paths)
        })
    } else if metadata.is_file() && metadata.len() < MIN_LINKED_BYTES {
        fs::copy(original, copy).map(drop)
    } else {
        symlink(original, copy)
    }
}
