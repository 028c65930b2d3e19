//! The files that a directory had when it was created, and their comparison with the present ones. All functions block.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::path::Path;

use mosec_files::durable;
use mosec_types::StageKey;
use serde::{Deserialize, Serialize};

use super::policy::{Change, Period, is_damage, is_doubtful};
use super::stamp::{Stamp, checksum, has_only_zeros, is_bytecode, list_files};

/// A change remembers this many stages that have become ready with it.
const MAX_READY_STAGES: usize = 16;

/// Files and links by their relative paths. Has no names that are not UTF-8.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(in crate::code) struct Inventory(pub(super) BTreeMap<String, Entry>);

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Entry {
    stamp: Stamp,
    /// CRC-32 of the content, or of the target of a link. It only has to reveal accidents.
    crc: u32,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    changed: Option<Changed>,
}

/// The last known state of a file that has changed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Changed {
    /// `None` if the file is missing.
    stamp: Option<Stamp>,
    is_damage: bool,
    is_doubtful: bool,
    /// Whether it was first found shorter after a crash. It is damaged if it has only lost its end.
    may_be_cut: bool,
    /// Whether it is code that has changed outside a start. Programs that change their own code do so when they start.
    #[serde(default)]
    is_edited_code: bool,
    /// The stages that have become ready with this state. Others may still fail because of it.
    ready: Vec<StageKey>,
}

/// The circumstances of [`Inventory::compare`].
#[derive(Debug, Clone, Copy)]
pub(super) struct Comparison {
    pub(super) period: Period,
    /// Whether to read the files that look unchanged.
    pub(super) reads_all: bool,
    /// The stage that has just become ready.
    pub(super) ready: Option<StageKey>,
}

impl Inventory {
    pub(in crate::code) fn of(dir: &Path) -> io::Result<Self> {
        Self::default().renew(dir)
    }

    /// Returns an inventory of the present files. Reads only those that are new or look changed.
    pub(in crate::code) fn renew(mut self, dir: &Path) -> io::Result<Self> {
        let mut entries = BTreeMap::new();
        for (name, stamp) in list_files(dir)? {
            let known = self.0.remove(&name).filter(|it| it.stamp.looks_like(&stamp));
            // A package may contain a file that its owner cannot read.
            if let Some(crc) = known.map(|it| it.crc).or_else(|| checksum(dir, &name, &stamp)) {
                let changed = None;
                entries.insert(name, Entry { stamp, crc, changed });
            }
        }
        Ok(Self(entries))
    }

    /// Returns a CRC-32 as 8 hexadecimal digits, followed by JSON.
    pub(in crate::code) fn encode(&self) -> io::Result<Vec<u8>> {
        let json = serde_json::to_string(self)?;
        Ok(format!("{:08x}{json}", crc32fast::hash(json.as_bytes())).into_bytes())
    }

    /// Returns `None` if the file is damaged, or if an earlier release has written it.
    pub(in crate::code) fn read(marker: &Path) -> Option<Self> {
        let text = fs::read_to_string(marker).ok()?;
        let (crc, json) = text.split_at_checked(8)?;
        let is_intact = u32::from_str_radix(crc, 16) == Ok(crc32fast::hash(json.as_bytes()));
        serde_json::from_str(json).ok().filter(|_| is_intact)
    }

    /// Replaces the content of an existing marker. Keeps its modification time, which belongs to the cache.
    pub(in crate::code) fn save(&self, marker: &Path) -> io::Result<()> {
        let last_use = fs::metadata(marker)?.modified()?;
        durable::write(marker, &self.encode()?)?;
        File::open(marker)?.set_modified(last_use)
    }

    pub(super) fn size(&self) -> u64 {
        self.0.values().map(|entry| entry.stamp.size).sum()
    }

    /// Reads all files, and returns the first one that is not intact.
    pub(in crate::code) fn find_changed(&self, dir: &Path) -> Option<&String> {
        let present = list_files(dir).unwrap_or_default();
        let mut entries = self.0.iter();
        let changed = entries.find(|(name, entry)| !entry.is_intact(dir, name, present.get(*name)));
        changed.map(|(name, _)| name)
    }

    /// Records the changes of all files except bytecode, which Python rewrites. Returns whether it has found new ones.
    pub(super) fn compare(&mut self, dir: &Path, comparison: Comparison) -> io::Result<bool> {
        let (present, mut has_news) = (list_files(dir)?, false);
        for (name, entry) in self.0.iter_mut().filter(|(name, _)| !is_bytecode(name)) {
            let before = entry.clone();
            entry.compare(dir, name, present.get(name), comparison);
            has_news |= *entry != before;
        }
        Ok(has_news)
    }

    /// Returns the files that no program has changed, but that are not intact.
    pub(super) fn damaged(&self) -> Vec<String> {
        self.select(|changed| changed.is_damage)
    }

    /// Returns the files whose changes may be the program's, but may also keep this stage from starting.
    pub(super) fn doubtful(&self, stage: StageKey) -> Vec<String> {
        self.select(|it| !it.is_damage && it.is_doubtful && !it.ready.contains(&stage))
    }

    /// Returns the files that only their originals can prove damaged.
    pub(super) fn possibly_cut(&self) -> Vec<String> {
        self.select(|changed| changed.may_be_cut)
    }

    /// Returns edited code, and the other doubtful files with which no process has become ready yet.
    pub(super) fn unexplained(&self) -> Vec<String> {
        self.select(|it| it.is_doubtful && (it.is_edited_code || it.ready.is_empty()))
    }

    /// Decides for each of [`Self::possibly_cut`] whether it is the beginning of its file in `originals`.
    pub(super) fn find_cut(&mut self, dir: &Path, originals: &Path) {
        for (name, entry) in &mut self.0 {
            if let Some(changed) = entry.changed.as_mut().filter(|it| it.may_be_cut) {
                changed.may_be_cut = false;
                changed.is_damage = changed
                    .stamp
                    .is_some_and(|it| is_beginning(dir, name, &it, originals));
            }
        }
    }

    fn select(&self, is_wanted: impl Fn(&Changed) -> bool) -> Vec<String> {
        let entries = self.0.iter();
        let wanted = entries.filter(|(_, entry)| entry.changed.as_ref().is_some_and(&is_wanted));
        wanted.map(|(name, _)| name.clone()).collect()
    }

    /// Returns the bytecode in `dir` that may be damaged. Python would fail with it instead of compiling the source.
    pub(super) fn doubtful_bytecode(&self, dir: &Path) -> io::Result<Vec<String>> {
        let is_doubtful = |(name, found): &(String, Stamp)| {
            let entry = self.0.get(name);
            is_bytecode(name) && entry.is_none_or(|entry| !entry.is_intact(dir, name, Some(found)))
        };
        let files = list_files(dir)?.into_iter().filter(is_doubtful);
        Ok(files.map(|(name, _)| name).collect())
    }
}

fn is_beginning(dir: &Path, name: &str, found: &Stamp, originals: &Path) -> bool {
    checksum(dir, name, found) == checksum(originals, name, found)
}

impl Entry {
    /// Returns whether the file is data that has other content than at first, and not only less.
    pub(super) fn may_be_own_data(&self, dir: &Path, name: &str, original: &Path) -> bool {
        let Some(found) = self.changed.as_ref().and_then(|it| it.stamp) else {
            return false;
        };
        let is_shorter = (1..self.stamp.size).contains(&found.size);
        is_shorter && !self.stamp.is_code(name) && !is_beginning(dir, name, &found, original)
    }

    fn compare(&mut self, dir: &Path, name: &str, found: Option<&Stamp>, comparison: Comparison) {
        let is_known = match &self.changed {
            Some(changed) => Stamp::are_alike(changed.stamp.as_ref(), found),
            None => Stamp::are_alike(Some(&self.stamp), found) && !comparison.reads_all,
        };
        if !is_known {
            match found.filter(|_| self.is_intact(dir, name, found)) {
                Some(found) => (self.stamp, self.changed) = (*found, None),
                None => self.changed = Some(self.judge(dir, name, found, comparison.period)),
            }
        }
        if let (Some(changed), Some(stage)) = (&mut self.changed, comparison.ready)
            && changed.is_doubtful
            && !changed.ready.contains(&stage)
        {
            changed.ready.insert(0, stage);
            changed.ready.truncate(MAX_READY_STAGES);
        }
    }

    fn judge(&self, dir: &Path, name: &str, found: Option<&Stamp>, period: Period) -> Changed {
        let change = match found.filter(|found| found.has_permissions_of(&self.stamp)) {
            None => Change::Missing,
            Some(found) if *found == self.stamp => Change::Corrupt,
            Some(found) if has_only_zeros(dir, name, found) => Change::Blank,
            Some(found) if found.size < self.stamp.size => Change::Shorter,
            Some(_) => Change::Rewritten,
        };
        // The first content of a file that the program has changed is no repair.
        let is_own = self.changed.as_ref().is_some_and(|it| !it.is_damage);
        let is_code = self.stamp.is_code(name);
        Changed {
            stamp: found.copied(),
            is_damage: !is_own && is_damage(change, is_code, period),
            is_doubtful: is_doubtful(change, is_code),
            may_be_cut: !is_own && change == Change::Shorter && period == Period::Crashed,
            is_edited_code: is_code && period != Period::Starting,
            ready: Vec::new(),
        }
    }

    fn is_intact(&self, dir: &Path, name: &str, found: Option<&Stamp>) -> bool {
        found.is_some_and(|found| {
            let is_similar = found.size == self.stamp.size && found.has_permissions_of(&self.stamp);
            is_similar && checksum(dir, name, found) == Some(self.crc)
        })
    }
}
