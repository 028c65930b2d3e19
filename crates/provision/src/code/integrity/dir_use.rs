//! Follows a process from its start to its end, to learn which changes of its files it may have made.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::{fs, io};

use mosec_files::durable;
use mosec_types::StageKey;
use parking_lot::Mutex;

use super::CheckedDir;
use super::inventory::{Comparison, Inventory};
use super::policy::Period;
use super::restore::Restored;

/// A repair that only lasts if the start succeeds, because it undoes changes that the program may have made.
#[derive(Debug)]
pub(in crate::code) enum Trial {
    Files(Restored),
    /// The file that hides a replacement from other starts.
    Replacement(PathBuf),
}

/// The use of a directory by a process and its forks.
#[derive(Debug)]
pub(in crate::code) struct DirUse {
    dir: Arc<CheckedDir>,
    stage: StageKey,
    trial: Mutex<Option<Trial>>,
    is_ready: AtomicBool,
}

impl DirUse {
    /// Records that a process is about to start. It uses the directory until the result is dropped.
    pub(in crate::code) async fn begin(dir: &Arc<CheckedDir>, stage: StageKey, trial: Option<Trial>) -> Self {
        {
            let mut state = dir.state.lock();
            state.processes += 1;
            state.starting += 1;
        }
        let this = Self {
            dir: dir.clone(),
            stage,
            trial: Mutex::new(trial),
            is_ready: AtomicBool::new(false),
        };
        if let Err(error) = dir.run(|dir| remove_durably(&dir.idle_marker)).await {
            tracing::warn!(%error, "cannot record the start of a process");
        }
        this
    }

    pub(in crate::code) fn record_ready(&self) {
        if self.is_ready.swap(true, Ordering::Relaxed) {
            return;
        }
        let (stage, trial) = (self.stage, self.trial.lock().take());
        self.dir.enqueue(move |dir| {
            dir.state.lock().starting -= 1;
            if let Some(Trial::Replacement(marker)) = trial {
                remove_durably(&marker)?;
            }
            dir.record_changes(Period::Starting, Some(stage))
        });
    }

    /// Gives a directory of an earlier release an inventory of its present files, with which a process has become ready.
    pub(in crate::code) fn adopt(&self) {
        if std::mem::replace(&mut self.dir.state.lock().is_adopted, true) {
            return;
        }
        let dir = self.dir.clone();
        // This may take minutes, so neither other starts nor the end of the agent wait for it.
        let _ = std::thread::Builder::new().spawn(move || {
            if Inventory::read(&dir.marker).is_none()
                && let Ok(inventory) = Inventory::of(&dir.path)
            {
                let _files = dir.files.lock();
                // Processes may have changed files and ended in the meantime.
                let _ = remove_durably(&dir.idle_marker).and_then(|()| inventory.save(&dir.marker));
            }
        });
    }
}

impl Drop for DirUse {
    fn drop(&mut self) {
        let (is_ready, trial) = (*self.is_ready.get_mut(), self.trial.get_mut().take());
        self.dir.enqueue(move |dir| {
            let is_last = {
                let mut state = dir.state.lock();
                state.processes -= 1;
                state.starting -= usize::from(!is_ready);
                state.processes == 0
            };
            if let Some(Trial::Files(restored)) = trial {
                dir.undo(restored)?;
            }
            if !is_ready {
                dir.record_changes(Period::Starting, None)?;
            } else if is_last {
                dir.record_changes(Period::Serving, None)?;
            }
            if is_last {
                fs::File::create(&dir.idle_marker)?;
            }
            Ok(())
        });
    }
}

impl CheckedDir {
    fn record_changes(&self, period: Period, ready: Option<StageKey>) -> io::Result<()> {
        let comparison = Comparison {
            period,
            reads_all: false,
            ready,
        };
        if let Some(mut inventory) = Inventory::read(&self.marker)
            && inventory.compare(&self.path, comparison)?
        {
            inventory.save(&self.marker)?;
        }
        Ok(())
    }
}

pub(in crate::code) fn remove_durably(marker: &Path) -> io::Result<()> {
    match fs::remove_file(marker) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        result => result.and_then(|()| durable::sync(durable::parent(marker))),
    }
}
