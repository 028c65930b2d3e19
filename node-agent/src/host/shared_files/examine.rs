//! The thread that follows the events of files, and reads the counts of the replicas right after a write.

use std::collections::{HashMap, HashSet};
use std::io::{ErrorKind, Read as _};
use std::os::fd::AsFd as _;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use mosec_os::host::{DirectoryWatch, FileAction, FileEvent};

use super::Members;
use super::counts::CountReader;
use super::directories::WatchedDirectories;
use super::writers::{FileHistory, WrittenBytes};

/// Most names are used once. All are forgotten when there are more.
const MAX_FILES: usize = 4096;
/// Number of files in one examination.
const MAX_EXAMINED: usize = 64;
/// The write of a suspicious file begins an examination, unless the last one has begun less than this time ago.
const EXAMINATION_TIME: Duration = Duration::from_secs(60);
/// The part of that time in which the thread may read counts.
const MAX_READING_TIME: Duration = Duration::from_secs(1);
/// Between examinations, events are collected for this time, so that they rarely wake the thread.
const PAUSE: Duration = Duration::from_millis(50);

struct Examiner {
    members: Members,
    directories: WatchedDirectories,
    files: HashMap<PathBuf, FileHistory>,
    /// The number of writes of all files.
    all_writes: u64,
    counts: CountReader,
    examination: Option<Examination>,
}

/// A time in which the counts are read after each write of any file, so that none is taken for that of another.
struct Examination {
    began_at: Instant,
    reading_time: Duration,
    /// The suspicious files that were written in it.
    files: HashSet<PathBuf>,
}

/// Runs until `changes` is closed. It gets a byte when the members have changed, and must not block.
pub(super) fn run(members: Members, watch: DirectoryWatch, mut changes: UnixStream) {
    let mut examiner = Examiner {
        members,
        directories: WatchedDirectories::new(watch),
        files: HashMap::new(),
        all_writes: 0,
        counts: CountReader::default(),
        examination: None,
    };
    let mut events = Vec::new();
    loop {
        if events.is_empty() {
            if !examiner.examination.as_ref().is_some_and(Examination::is_active) {
                std::thread::sleep(PAUSE);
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

impl Examination {
    fn is_active(&self) -> bool {
        self.began_at.elapsed() < EXAMINATION_TIME && self.reading_time < MAX_READING_TIME
    }
}

impl Examiner {
    fn follow_members(&mut self) {
        self.directories.set_roots(self.members.shared_roots());
        self.files.clear();
        self.examination = None;
    }

    /// Returns the events that have arrived meanwhile, if it had to read them.
    fn handle_events(&mut self, events: Vec<FileEvent>) -> Vec<FileEvent> {
        let mut has_changes = false;
        for event in events {
            self.directories.apply(&event);
            has_changes |= event.action != FileAction::ClosedAfterReading;
            self.record(&event);
        }
        if self.files.len() > MAX_FILES {
            self.files.clear();
        }
        let Some(examination) = self
            .examination
            .as_mut()
            .filter(|it| has_changes && it.is_active())
        else {
            return Vec::new();
        };
        let started = Instant::now();
        let counts = self.counts.read(self.members.pids());
        examination.reading_time += started.elapsed();
        let examined = examination.files.clone();
        let later = self.directories.watch.read();
        for event in later.iter().filter(|event| event.action == FileAction::Modified) {
            self.record(event);
        }
        for path in &examined {
            self.attribute(path, &counts);
        }
        later
    }

    fn record(&mut self, event: &FileEvent) {
        let Some(directory) = self.directories.path_of(event.directory) else {
            return;
        };
        let path = directory.join(&event.name);
        match event.action {
            FileAction::Modified => drop(self.files.entry(path).and_modify(FileHistory::record_change)),
            FileAction::ClosedAfterReading => {
                drop(self.files.entry(path).and_modify(FileHistory::record_read))
            }
            FileAction::ClosedAfterWriting => self.record_write(path, FileHistory::record_write),
            FileAction::Replaced => self.record_write(path, FileHistory::record_replacement),
            FileAction::DirectoryCreated | FileAction::WatchEnded => {}
        }
    }

    fn record_write(&mut self, path: PathBuf, record: fn(&mut FileHistory)) {
        self.all_writes += 1;
        let history = self.files.entry(path.clone()).or_default();
        record(history);
        if !history.is_suspicious() {
            return;
        }
        self.examination
            .take_if(|it| it.began_at.elapsed() >= EXAMINATION_TIME);
        let examination = self.examination.get_or_insert_with(|| Examination {
            began_at: Instant::now(),
            reading_time: Duration::ZERO,
            files: HashSet::new(),
        });
        if examination.files.len() < MAX_EXAMINED && examination.files.insert(path) {
            history.forget_counts();
        }
    }

    fn attribute(&mut self, path: &Path, counts: &WrittenBytes) {
        let Some(history) = self.files.get_mut(path) else {
            return;
        };
        history.attribute(counts, self.all_writes);
        for pid in history.several_writers() {
            self.members.report(pid, path);
        }
    }
}
