//! Replaces files of a bundle with those of a fresh copy, and undoes this after a failed trial. All functions block.

use std::io;
use std::path::{Path, PathBuf};

use tempfile::TempDir;

use super::CheckedDir;
use super::inventory::{Comparison, Entry, Inventory};
use super::policy::{Period, Start};
use crate::code::no_follow;

/// The directory of the fresh copy in the temporary directory of a repair.
pub(in crate::code) const FRESH_DIR: &str = "fresh";

/// The result of a repair.
#[derive(Debug)]
pub(in crate::code) struct Restored {
    /// One of the damaged files.
    pub(in crate::code) damaged: Option<String>,
    /// The doubtful files, which the start must do without.
    displaced: Vec<Displaced>,
    _temporary: TempDir,
}

#[derive(Debug)]
struct Displaced {
    name: String,
    entry: Entry,
    /// `None` if the file was missing.
    kept_at: Option<PathBuf>,
}

impl Restored {
    /// Returns one of the doubtful files.
    pub(in crate::code) fn doubtful(&self) -> Option<&str> {
        self.displaced.first().map(|it| &*it.name)
    }
}

impl CheckedDir {
    /// Restores the damaged files, and also the doubtful ones if `start` suspects damage.
    pub(super) fn restore(&self, temporary: TempDir, start: Start) -> io::Result<Restored> {
        let fresh = temporary.path().join(FRESH_DIR);
        let originals = Inventory::of(&fresh)?;
        let (mut inventory, period) = match Inventory::read(&self.marker) {
            Some(inventory) => (inventory, self.period()),
            None => (originals.clone(), Period::Starting),
        };
        let comparison = Comparison {
            period,
            reads_all: true,
            ready: None,
        };
        inventory.compare(&self.path, comparison)?;
        inventory.find_cut(&self.path, &fresh);
        // A full disk must end the repair before it moves a file.
        inventory.save(&self.marker)?;
        let (damaged, mut doubtful) = (inventory.damaged(), inventory.doubtful(start.stage));
        doubtful.retain(|name| {
            start.suspects_damage() && !inventory.0[name].may_be_own_data(&self.path, name, &fresh)
        });
        let (mut first_damaged, mut displaced) = (None, Vec::new());
        for (number, name) in damaged.iter().chain(&doubtful).enumerate() {
            let kept_at = temporary.path().join(number.to_string());
            let has_existed = match exchange(&self.path, name, &fresh, &kept_at) {
                Ok(has_existed) => has_existed,
                Err(error) => {
                    tracing::warn!(path = %self.path.display(), name, %error, "cannot restore a file");
                    continue;
                }
            };
            let original = originals.0.get(name).cloned();
            let entry = original.and_then(|original| inventory.0.insert(name.clone(), original));
            if number < damaged.len() {
                first_damaged.get_or_insert_with(|| name.clone());
            } else {
                displaced.extend(entry.map(|entry| Displaced {
                    name: name.clone(),
                    entry,
                    kept_at: has_existed.then_some(kept_at),
                }));
            }
        }
        // Python compares only the size of a source and the second of its change.
        let recorded = self.remove_bytecode(&inventory);
        if let Err(error) = recorded.and_then(|()| inventory.save(&self.marker)) {
            tracing::warn!(path = %self.path.display(), %error, "cannot record a repair");
        }
        Ok(Restored {
            damaged: first_damaged,
            displaced,
            _temporary: temporary,
        })
    }

    /// Gives the doubtful files their state before the trial.
    pub(super) fn undo(&self, restored: Restored) -> io::Result<()> {
        let mut inventory = Inventory::read(&self.marker);
        for Displaced { name, entry, kept_at } in restored.displaced {
            let result = match kept_at {
                Some(kept_at) => no_follow::move_in(&kept_at, &self.path, &name),
                None => no_follow::remove_file(&self.path, &name),
            };
            if let Err(error) = result {
                tracing::debug!(path = %self.path.display(), name, %error, "cannot undo the trial of a file");
            }
            if let Some(inventory) = &mut inventory {
                inventory.0.insert(name, entry);
            }
        }
        inventory.map_or(Ok(()), |inventory| inventory.save(&self.marker))
    }
}

/// Moves a file of `dir` to `kept_at`, and that of `fresh` to its place. Returns whether the first one has existed.
fn exchange(dir: &Path, name: &str, fresh: &Path, kept_at: &Path) -> io::Result<bool> {
    let has_existed = no_follow::move_out(dir, name, kept_at)?;
    no_follow::move_in(&fresh.join(name), dir, name).inspect_err(|_| {
        // This fails if there was no file.
        let _ = no_follow::move_in(kept_at, dir, name);
    })?;
    Ok(has_existed)
}
