//! Lists the files below a directory by name. The list is stored, so that new files do not disturb an interrupted command.

use std::ffi::{OsStr, OsString};
use std::fs::{self, File};
use std::io::{BufRead as _, BufReader, BufWriter, Write};
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, ensure};
use mosec_cli::options::uploads::is_hidden;
use mosec_files::durable;

use super::{InputFile, Item, Items};
use crate::batch::settings::Settings;

pub(in crate::batch) struct Directory {
    root: PathBuf,
    /// A file of relative paths, each of which ends with a null byte.
    list: PathBuf,
}

impl Directory {
    pub(super) fn open(
        settings: &Settings,
        list: &Path,
        continues: bool,
        notes: &mut Vec<String>,
    ) -> Result<Self> {
        let (root, journal) = (settings.input.canonicalize()?, durable::parent(list));
        let own = [journal, &settings.results, &settings.result_dir()].map(Path::canonicalize);
        let mut skipped = Vec::from_iter(own.into_iter().flatten());
        let mut current = BufWriter::new(match continues {
            true => tempfile::tempfile_in(journal)?,
            false => File::create(list)?,
        });
        walk(&root, Path::new(""), &mut skipped, &mut current)?;
        let current = current.into_inner()?;
        current.sync_all()?;
        let bytes = current.metadata()?.len();
        ensure!(bytes > 0, "it has no files, or only hidden ones");
        if bytes != list.metadata()?.len() {
            notes.push(
                "warning: the directory has changed: to include new files, run --retry-failed afterwards"
                    .into(),
            );
        }
        Ok(Self {
            root,
            list: list.into(),
        })
    }

    pub(super) fn items(&self) -> Result<Items<'_>> {
        let names = BufReader::new(File::open(&self.list)?).split(0);
        Ok(Box::new(names.zip(1..).map(|(name, line)| {
            let name = name?;
            let file = Some(InputFile {
                name: to_text(&name),
                path: self.root.join(OsStr::from_bytes(&name)),
            });
            Ok(Item {
                line,
                file,
                ..Item::default()
            })
        })))
    }
}

/// `dir` is canonical. `skipped` has the outputs of the command, and the parents, to which a link may lead back.
fn walk(dir: &Path, relative: &Path, skipped: &mut Vec<PathBuf>, list: &mut dyn Write) -> Result<()> {
    let names = fs::read_dir(dir).and_then(|entries| entries.map(|entry| Ok(entry?.file_name())).collect());
    let mut names: Vec<OsString> = names.with_context(|| format!("cannot list {}", dir.display()))?;
    names.sort_unstable();
    skipped.push(dir.into());
    for name in names.iter().filter(|name| !is_hidden(name)) {
        let (path, relative) = (dir.join(name), relative.join(name));
        match path.metadata() {
            Ok(found) if found.is_dir() => {
                let target = path.canonicalize()?;
                if !skipped.contains(&target) && !dir.starts_with(&target) {
                    walk(&target, &relative, skipped, list)?;
                }
            }
            Ok(found) if !found.is_file() || skipped.contains(&path) => {}
            // A broken link is listed, so that it gets an error of its own.
            _ => list.write_all(&[relative.as_os_str().as_bytes(), b"\0"].concat())?,
        }
    }
    skipped.pop();
    Ok(())
}

/// Escapes the bytes that are not UTF-8, so that such names stay distinct.
fn to_text(name: &[u8]) -> String {
    let chunks = name.utf8_chunks();
    chunks
        .map(|chunk| chunk.valid().to_owned() + &chunk.invalid().escape_ascii().to_string())
        .collect()
}
