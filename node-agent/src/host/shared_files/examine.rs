//! The thread that follows the events of files, and reads the counts of the replicas right after a write.

use std::collections::{HashMap, HashSet};
use std::ffi::OsString;
use std::io::{ErrorKind, Read as _};
use std::os::fd::AsFd as _;
use std::os::unix::net::UnixStream;
use std::time::{Duration, Instant};

use mosec_os::host::{DirectoryWatch, FileAction, FileEvent};

use super::Members;
use super::counts::CountReader;
use super::directories::WatchedDirectories;
use super::writers::{FileHistory, WrittenBytes};

/// Most names are used once. All are forgotten when there are more.
const MAX_FILES: usize = 4096;
/// After this time without an examined write, events are collected for [`CALM_PAUSE`], so that they rarely wake the thread.
const CALM_TIME: Duration = Duration::from_secs(30);
const CALM_PAUSE: Duration = Duration::from_millis(50);

/// The number of a directory, and a name in it.
type FileKey = (i32, OsString);

struct Examiner {
    members: Members,
    directories: WatchedDirectories,
    files: HashMap<FileKey, FileHistory>,
    /// The number of writes of all files.
    all_writes: u64,
    counts: CountReader,
    /// The time of the last examined write.
    examined_at: Option<Instant>,
}

/// Runs until `changes` is closed. It gets a byte when the members have changed, and must not block.
pub(super) fn run(members: Members, watch: DirectoryWatch, mut changes: UnixStream) {
    let mut examiner = Examiner {
        members,
        directories: WatchedDirectories::new(watch),
        files: HashMap::new(),
        all_writes: 0,
        counts: CountReader::default(),
        examined_at: None,
    };
    let mut events = Vec::new();
    loop {
        if events.is_empty() {
            if examiner.examined_at.is_none_or(|at| at.elapsed() > CALM_TIME) {
                std::thread::sleep(CALM_PAUSE);
            }
            if examiner.directories.watch.wait(changes.as_fd()).is_err() {
                return;
            }
            events = examiner.directories.watch.read();
        }
        match changes.read(&mut [0; 256]) {
            Ok(1..) => examiner.follow_members(),
            Err(error) if error.kind() == ErrorKind::WouldBlock => {}
            Ok(0) | Err(_) => return,
        }
        events = examiner.handle_events(events);
    }
}

impl Examiner {
    fn follow_members(&mut self) {
        self.directories.set_roots(self.members.shared_roots());
        self.files.clear();
    }

    /// Returns the events that have arrived meanwhile, if it had to read them.
    fn handle_events(&mut self, events: Vec<FileEvent>) -> Vec<FileEvent> {
        let mut written = HashSet::new();
        for event in events {
            self.directories.apply(&event);
            let key = (event.directory, event.name);
            if event.action == FileAction::ClosedAfterWriting {
                self.files.entry(key.clone()).or_default().record_write();
                self.all_writes += 1;
                written.insert(key);
            } else if event.action == FileAction::ClosedAfterReading {
                self.files.entry(key).and_modify(FileHistory::record_read);
            } else if event.action == FileAction::Modified {
                self.files.entry(key).and_modify(FileHistory::record_change);
            }
        }
        if self.files.len() > MAX_FILES {
            self.files.clear();
        }
        written.retain(|key| self.files.get(key).is_some_and(FileHistory::is_examined));
        if written.is_empty() {
            return Vec::new();
        }
        self.examined_at = Some(Instant::now());
        let counts = self.counts.read(self.members.pids());
        let later = self.directories.watch.read();
        for event in later.iter().filter(|event| event.action == FileAction::Modified) {
            let key = (event.directory, event.name.clone());
            self.files.entry(key).and_modify(FileHistory::record_change);
        }
        for key in written {
            self.attribute(&key, &counts);
        }
        later
    }

    fn attribute(&mut self, key: &FileKey, counts: &WrittenBytes) {
        let (directory, name) = key;
        let Some(history) = self.files.get_mut(key) else {
            return;
        };
        history.attribute(counts, self.all_writes);
        if let Some(path) = self.directories.path_of(*directory) {
            for pid in history.several_writers() {
                self.members.report(pid, &path.join(name));
            }
        }
    }
}
