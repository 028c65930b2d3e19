//! Creates the file of SQLite, and notices if it disappears. All functions block.

use std::fs::{File, Metadata, OpenOptions};
use std::io;
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _};
use std::path::Path;
use std::sync::{Arc, OnceLock};

use mosec_files::durable;
use mosec_os::host;
use parking_lot::Mutex;

use crate::error::{Error, Result};

/// The file that the first connection has opened, and the reservation of its number.
#[derive(Clone, Default)]
pub(super) struct FirstFile(Arc<OnceLock<(Metadata, Option<File>)>>);

impl FirstFile {
    /// Creates the file in the first call. Later calls fail if the path leads to another one, because SQLite would
    /// write jobs to a deleted file, or apply its log to the wrong one.
    pub(super) fn check(&self, path: &Path) -> Result<()> {
        let shown = path.display();
        let Some((first, _)) = self.0.get() else {
            let file = create_private(path)
                .map_err(|error| Error::unavailable(format!("cannot create {shown}: {error}")))?;
            self.0.get_or_init(|| file);
            return Ok(());
        };
        if path
            .metadata()
            .is_ok_and(|now| (now.dev(), now.ino()) == (first.dev(), first.ino()))
        {
            return Ok(());
        }
        Err(Error::unavailable(format!(
            "{shown} was deleted or replaced: stop its gateways, delete {shown}-wal, and start them again"
        )))
    }
}

/// Creates the file if it is missing. SQLite gives its other files the same mode.
fn create_private(path: &Path) -> io::Result<(Metadata, Option<File>)> {
    // Closing a file releases all locks of this process on it, so no other thread may connect before that.
    static CREATING: Mutex<()> = Mutex::new(());
    let _creating = CREATING.lock();
    if path.is_dir() {
        return Err(io::Error::other(
            "it is a directory: name a file in it, such as jobs.db",
        ));
    }
    durable::create_dir(durable::parent(path))?;
    if !path.exists() {
        OpenOptions::new()
            .append(true)
            .create(true)
            .mode(0o600)
            .open(path)?;
        durable::sync(durable::parent(path))?;
    }
    let reservation = host::reserve_inode(path)?;
    Ok((path.metadata()?, reservation))
}
