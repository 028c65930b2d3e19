//! Reports which files are written and read in some directories, with inotify. It does not tell by which process.

use std::ffi::OsStr;
use std::io;
use std::mem::MaybeUninit;
use std::os::fd::{BorrowedFd, OwnedFd};
use std::os::unix::ffi::OsStrExt as _;
use std::path::Path;

use rustix::event::{PollFd, PollFlags, poll};
use rustix::fs::inotify::{self, CreateFlags, ReadFlags, WatchFlags};

use super::values::{FileAction, FileEvent};
use crate::portable::is_portable;

/// Limits the time of one read if events keep coming.
const MAX_EVENTS: usize = 4096;

pub struct DirectoryWatch(OwnedFd);

impl DirectoryWatch {
    /// Fails in the portable code, and if the user has too many watches.
    pub fn open() -> io::Result<Self> {
        if is_portable() {
            return Err(io::ErrorKind::Unsupported.into());
        }
        Ok(Self(inotify::init(CreateFlags::CLOEXEC | CreateFlags::NONBLOCK)?))
    }

    /// Adds a directory without its subdirectories, and returns its number. Does not follow a link.
    pub fn add(&self, directory: &Path) -> io::Result<i32> {
        let events = WatchFlags::MODIFY | WatchFlags::CLOSE | WatchFlags::CREATE;
        let events = events | WatchFlags::MOVED_TO | WatchFlags::DELETE;
        let flags = events | WatchFlags::ONLYDIR | WatchFlags::DONT_FOLLOW;
        Ok(inotify::add_watch(&self.0, directory, flags)?)
    }

    pub fn remove(&self, directory: i32) {
        // This fails if the directory was deleted.
        let _ = inotify::remove_watch(&self.0, directory);
    }

    /// Blocks until there are events, or until `other` is readable.
    pub fn wait(&self, other: BorrowedFd<'_>) -> io::Result<()> {
        let mut fds = [
            PollFd::new(&self.0, PollFlags::IN),
            PollFd::new(&other, PollFlags::IN),
        ];
        rustix::io::retry_on_intr(|| poll(&mut fds, None))?;
        Ok(())
    }

    /// Returns the events since the last call. The kernel drops events if there are too many.
    pub fn read(&self) -> Vec<FileEvent> {
        let mut buffer = [MaybeUninit::uninit(); 4096];
        let mut reader = inotify::Reader::new(&self.0, &mut buffer);
        let mut events = Vec::new();
        while let Ok(event) = reader.next() {
            if let Some(action) = action_of(event.events()) {
                let name = event.file_name().unwrap_or_default();
                events.push(FileEvent {
                    directory: event.wd(),
                    name: OsStr::from_bytes(name.to_bytes()).to_owned(),
                    action,
                });
            }
            if events.len() >= MAX_EVENTS && reader.is_buffer_empty() {
                break;
            }
        }
        events
    }
}

fn action_of(flags: ReadFlags) -> Option<FileAction> {
    let actions = [
        (ReadFlags::IGNORED, FileAction::WatchEnded),
        (ReadFlags::ISDIR | ReadFlags::CREATE, FileAction::DirectoryCreated),
        (ReadFlags::ISDIR | ReadFlags::DELETE, FileAction::Replaced),
        (ReadFlags::MOVED_TO, FileAction::Replaced),
        (ReadFlags::CLOSE_WRITE, FileAction::ClosedAfterWriting),
        (ReadFlags::CLOSE_NOWRITE, FileAction::ClosedAfterReading),
        (ReadFlags::CREATE, FileAction::Modified),
        (ReadFlags::MODIFY, FileAction::Modified),
    ];
    let found = actions.into_iter().find(|&(needed, _)| flags.contains(needed));
    found.map(|(_, action)| action)
}
