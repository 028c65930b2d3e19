//! Shows in the status and the log that a replica writes the same file as another one (ADR 100).

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use super::Run;
use crate::host::shared_files::{SharedFilesGuard, WatchedRoot};

/// Levels of subdirectories that are watched. Those of the temporary directory mostly belong to other programs.
const SOURCE_DEPTH: usize = 4;
const TEMP_DEPTH: usize = 1;

impl Run<'_> {
    /// Watches the directories with the code, models and temporary files of a worker, until the result is dropped.
    pub(super) fn watch_files(&self) -> Option<SharedFilesGuard> {
        if self.process.container.is_some() {
            return None;
        }
        let source_dir = PathBuf::from(&self.process.source.dir);
        let script = self.process.source.main.as_deref().map(Path::new);
        let other_dir = script
            .filter(|script| script.is_absolute())
            .and_then(Path::parent);
        let mut roots = BTreeSet::new();
        let models_dir = self.process.models_dir.as_deref();
        for path in [Some(source_dir.as_path()), other_dir, models_dir]
            .into_iter()
            .flatten()
        {
            roots.insert(WatchedRoot {
                path: path.to_owned(),
                depth: SOURCE_DEPTH,
            });
        }
        roots.insert(WatchedRoot {
            path: self.process.socket_dir().parent()?.to_owned(),
            depth: TEMP_DEPTH,
        });
        let replica = self.replica.clone();
        let mask = self.process.mask.clone();
        let warn = move |path: &Path| {
            let name = path.strip_prefix(&source_dir).unwrap_or(path);
            let text = mask.text(describe(name, replica.stage.private_directory));
            replica.log_warning(&text);
            replica.update(|status| status.add_warning(&text));
        };
        Some(
            self.replica
                .shared
                .files
                .add(self.process.pid()?, roots, Box::new(warn)),
        )
    }
}

fn describe(name: &Path, has_private_directory: bool) -> String {
    let other_fix = match (has_private_directory, name.is_absolute()) {
        (false, false) => ", or set `private_directory: true`",
        (false, true) => ", or set `private_directory: true` and use a relative path",
        (true, _) => "",
    };
    format!(
        "writes {name:?}, and so does another replica. If it has the data of a request, another client can get them: use \
         a new name for each request{other_fix}"
    )
}
