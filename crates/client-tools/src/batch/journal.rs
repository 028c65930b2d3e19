//! The directory `RESULTS.partial`, from which an interrupted command continues.
//!
//! Results are synced before the state counts them, and anything after the counted bytes is dropped. So the process
//! may be killed at any time, and needs no signal handler.

use std::collections::{BTreeMap, VecDeque};
use std::fs::{self, File};
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, ensure};
use mosec_files::{durable, lock};
use serde::{Deserialize, Serialize};

use super::body::Submission;
use super::schema::Schema;
use super::settings::with_suffix;

const LOCK: &str = "mosectl-batch.lock";
const STATE: &str = "state.json";
pub(super) const RESULTS: &str = "results.jsonl";
/// The output while it is written, if it differs from the results.
pub(super) const OUTPUT: &str = "output";
/// The list of a directory's files.
pub(super) const FILES: &str = "files";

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
    /// Further arguments that must stay the same. Journals of 0.3.0 lack this field and the following ones.
    #[serde(default)]
    pub(super) arguments: Vec<String>,
    #[serde(default)]
    pub(super) is_table: bool,
    /// The schema at the start, so that a new revision does not change the requests.
    #[serde(default)]
    pub(super) schema: Schema,
    #[serde(default)]
    pub(super) jobs: SentJobs,
}

impl State {
    pub(super) fn has_started(&self) -> bool {
        !self.parts.is_empty()
            || self.written.lines > 0
            || !self.jobs.unanswered.is_empty()
            || self.jobs.slots.iter().any(|slot| *slot != Slot::Unsent)
    }
}

/// The progress of a command that sends single jobs instead of parts.
#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct SentJobs {
    /// Random text that distinguishes the idempotency keys from those of other commands.
    pub(super) run: String,
    /// The hashes of the whole input.
    pub(super) hashes: Vec<String>,
    /// The requests after the written ones.
    pub(super) slots: VecDeque<Slot>,
    /// Submissions that the server may have accepted, by their line.
    pub(super) unanswered: BTreeMap<usize, Submission>,
    /// IDs of jobs that the server can delete.
    pub(super) unused: Vec<String>,
}

#[derive(Clone, PartialEq, Serialize, Deserialize)]
pub(super) enum Slot {
    Unsent,
    Sent(String),
    Ended(Outcome),
}

impl Slot {
    pub(super) fn job(&self) -> Option<String> {
        match self {
            Self::Sent(id) => Some(id.clone()),
            Self::Unsent | Self::Ended(_) => None,
        }
    }
}

#[derive(Clone, PartialEq, Serialize, Deserialize)]
pub(super) struct Outcome {
    /// JSON, like `value`. It is `null` if the request has no response.
    pub(super) status: String,
    /// The name of `value` in the output: `result`, `result_file` or `error`.
    pub(super) field: String,
    pub(super) value: String,
    pub(super) warning: Option<String>,
    pub(super) request_id: Option<String>,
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
    /// The place and the request ID of the first 5xx, whose cause is only in the log.
    pub(super) first_server_error: Option<(String, String)>,
    /// For each warning, the number of its results and the place of the first one.
    #[serde(default)]
    pub(super) warnings: BTreeMap<String, (u64, String)>,
}

impl Written {
    /// Returns the texts that begin with the place of a request.
    pub(super) fn places(&mut self) -> impl Iterator<Item = &mut String> {
        let warnings = self.warnings.values_mut().map(|(_, place)| place);
        let server_error = self.first_server_error.as_mut().map(|(place, _)| place);
        warnings.chain(server_error).chain(&mut self.first_failure)
    }
}

pub(super) struct Journal {
    pub(super) dir: PathBuf,
    pub(super) state: State,
    _lock: File,
}

impl Journal {
    pub(super) fn open(output: &Path) -> Result<Self> {
        let dir = with_suffix(output, ".partial");
        let name = dir.display();
        durable::create_dir(&dir).with_context(|| format!("cannot create the directory {name}"))?;
        let is_ours = dir.join(LOCK).exists() || fs::read_dir(&dir)?.flatten().all(|it| is_leftover(&it));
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

    /// Moves a file of the journal to the output, and ends the journal.
    pub(super) fn publish(&mut self, complete: &Path, output: &Path) -> Result<Written> {
        durable::rename(complete, output).with_context(|| format!("cannot write {}", output.display()))?;
        Ok(std::mem::take(&mut self.state).written)
    }
}

impl Drop for Journal {
    /// Removes the directory if there is nothing to continue. Files that a user has put there stay.
    fn drop(&mut self) {
        if !self.state.has_started() {
            let entries = fs::read_dir(&self.dir).into_iter().flatten().flatten();
            for entry in entries.filter(is_leftover) {
                let _ = fs::remove_file(entry.path());
            }
            for name in [STATE, RESULTS, OUTPUT, FILES, LOCK] {
                let _ = fs::remove_file(self.dir.join(name));
            }
            let _ = fs::remove_dir(&self.dir);
        }
    }
}

/// Returns whether a file is from a process that was killed during [`Journal::save`].
fn is_leftover(entry: &fs::DirEntry) -> bool {
    let name = entry.file_name();
    let random = name
        .to_str()
        .and_then(|name| name.strip_prefix('.')?.strip_suffix(durable::TEMPORARY_SUFFIX));
    random.is_some_and(|it| it.len() == 6 && it.bytes().all(|byte| byte.is_ascii_alphanumeric()))
}

pub(super) fn ensure_absent(output: &Path) -> Result<()> {
    ensure!(
        output.symlink_metadata().is_err(),
        "{} already exists: move it, or choose another name for the output, or add --retry-failed",
        output.display()
    );
    Ok(())
}
