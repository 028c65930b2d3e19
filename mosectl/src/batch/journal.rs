//! The directory `RESULTS.partial`, from which an interrupted command continues.
//!
//! Results are synced before the state counts them, and anything after the counted bytes is dropped. So the process
//! may be killed at any time, and needs no signal handler.

use std::fs::{self, File};
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, ensure};
use mosec_files::{durable, lock};
use serde::{Deserialize, Serialize};

const LOCK: &str = "mosectl-batch.lock";
const STATE: &str = "state.json";
const RESULTS: &str = "results.jsonl";

#[derive(Default, Serialize, Deserialize)]
pub(super) struct State {
    pub(super) url: String,
    /// The first parts of the input, which have been uploaded.
    pub(super) parts: Vec<SentPart>,
    /// The number of parts whose results are written.
    pub(super) finished: usize,
    pub(super) written: Written,
    /// IDs of files that the server can delete.
    pub(super) unused_files: Vec<String>,
}

#[derive(Clone, Serialize, Deserialize)]
pub(super) struct SentPart {
    pub(super) hash: String,
    pub(super) first_line: usize,
    pub(super) file: String,
    pub(super) batch: Option<String>,
}

#[derive(Default, Serialize, Deserialize)]
pub(super) struct Written {
    pub(super) bytes: u64,
    pub(super) lines: u64,
    pub(super) failed: u64,
    pub(super) first_failure: Option<String>,
}

pub(super) struct Journal {
    pub(super) dir: PathBuf,
    pub(super) state: State,
    _lock: File,
}

impl Journal {
    pub(super) fn open(output: &Path) -> Result<Self> {
        let mut dir = output.to_owned();
        dir.as_mut_os_string().push(".partial");
        let name = dir.display();
        durable::create_dir(&dir).with_context(|| format!("cannot create the directory {name}"))?;
        let is_ours = dir.join(LOCK).exists() || fs::read_dir(&dir)?.next().is_none();
        ensure!(
            is_ours,
            "{name} has other files: choose another name for the output"
        );
        let lock = lock::try_lock(&dir.join(LOCK))?
            .with_context(|| format!("another `mosectl batch` is using {name}: wait for it, or stop it"))?;
        let state = match fs::read(dir.join(STATE)) {
            Err(error) if error.kind() == ErrorKind::NotFound => State::default(),
            read => read
                .and_then(|json| Ok(serde_json::from_slice(&json)?))
                .with_context(|| {
                    format!("cannot read {name}/{STATE}: to start again, delete the directory")
                })?,
        };
        Ok(Self {
            dir,
            state,
            _lock: lock,
        })
    }

    pub(super) fn save(&self) -> Result<()> {
        let path = self.dir.join(STATE);
        durable::write(&path, &serde_json::to_vec(&self.state)?)
            .with_context(|| format!("cannot write {}", path.display()))
    }

    /// Opens the results for appending.
    pub(super) fn results(&self) -> Result<File> {
        let (path, bytes) = (self.dir.join(RESULTS), self.state.written.bytes);
        let name = path.display();
        let file = File::options()
            .append(true)
            .create(true)
            .open(&path)
            .with_context(|| format!("cannot write {name}"))?;
        ensure!(
            file.metadata()?.len() >= bytes,
            "{name} has lost results: to start again, first run the command with --cancel"
        );
        file.set_len(bytes)?;
        Ok(file)
    }

    /// Gives the complete results their name.
    pub(super) fn publish(&mut self, output: &Path) -> Result<Written> {
        self.results()?;
        ensure_absent(output)?;
        durable::rename(&self.dir.join(RESULTS), output)
            .with_context(|| format!("cannot write {}", output.display()))?;
        Ok(std::mem::take(&mut self.state).written)
    }
}

impl Drop for Journal {
    /// Removes the directory if there is nothing to continue. Files that a user has put there stay.
    fn drop(&mut self) {
        if self.state.parts.is_empty() {
            for name in [STATE, RESULTS, LOCK] {
                let _ = fs::remove_file(self.dir.join(name));
            }
            let _ = fs::remove_dir(&self.dir);
        }
    }
}

pub(super) fn ensure_absent(output: &Path) -> Result<()> {
    ensure!(
        output.symlink_metadata().is_err(),
        "{} already exists: move it, or choose another name for the output",
        output.display()
    );
    Ok(())
}
