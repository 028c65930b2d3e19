//! Selects the files of a directory that belong in its bundle.

mod git_patterns;
pub(crate) mod ignore_files;
mod repository;
pub(crate) mod selection;

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::{FileTypeExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};

use crate::error::PackError;
use crate::links;
use crate::select::ignore_files::{Rules, Verdict, is_repository};
use crate::select::selection::{Entry, LeftOut, Reason, Selection, Warning};

/// A directory that contains all of these files is excluded, because it contains a certificate with its key.
/// `mosectl ca issue` creates such directories.
const IDENTITY_FILES: [&str; 3] = ["ca.pem", "cert.pem", "key.pem"];
/// A directory that contains this file is excluded, because the file is the key of a certificate authority.
/// `mosectl ca init` creates it.
const CA_KEY_FILE: &str = "ca-key.pem";

/// Selects the files below `root` that Git tracks or does not ignore, with the changes that `.mosecignore` makes.
///
/// The selection differs from `git ls-files --cached --others --exclude-standard` in these ways:
/// - It lacks the paths for which [`Reason`] has a rule of its own.
/// - It contains empty directories, and the files of submodules and other repositories below `root`.
/// - A pattern that matches `root` or one of its parents does not exclude everything, because the user has chosen `root`.
/// - `.gitignore` also applies outside of a repository, in other encodings than UTF-8, and if it is a link.
///
/// # Errors
///
/// Returns an error if the directory cannot be read, or contains something that a bundle cannot contain.
pub fn select(root: &Path) -> Result<Selection, PackError> {
    select_without(root, &BTreeSet::new())
}

/// Like [`select`], without the files and directories of `models`, which are relative to `root`. Python modules in them
/// stay, because a directory such as `model` often has both weights and code that the service imports.
pub fn select_without(root: &Path, models: &BTreeSet<PathBuf>) -> Result<Selection, PackError> {
    let metadata = fs::metadata(root).map_err(|source| PackError::io(root, source))?;
    if !metadata.is_dir() {
        return Err(PackError::NotADirectory(root.to_owned()));
    }
    let in_git = root.ancestors().any(is_repository);
    let resolved = root
        .canonicalize()
        .map_err(|source| PackError::io(root, source))?;
    let mut rules = Rules::above(&resolved, in_git)?;
    let mut selection = Selection {
        root: root.to_owned(),
        ..Selection::default()
    };
    add_entries(&resolved, Path::new(""), None, &mut rules, &mut selection)?;
    selection.leave_out_models(models);
    let targets = selection.entries.iter().filter_map(|(path, entry)| match entry {
        Entry::Link { target } => Some((path.clone(), target.clone())),
        _ => None,
    });
    links::check(&targets.collect())?;
    selection.left_out.sort_by(|one, other| one.path.cmp(&other.path));
    selection.warnings.append(&mut rules.warnings);
    selection.warnings.sort();
    // One example for each pattern is enough.
    selection.warnings.dedup_by(|one, other| match (one, other) {
        (Warning::Braces { pattern, .. }, Warning::Braces { pattern: other, .. }) => pattern == other,
        _ => false,
    });
    Ok(selection)
}

/// Adds all entries below `dir`. `relative`: its path in the bundle. `ignored`: the reason if Git ignores it.
fn add_entries(
    dir: &Path,
    relative: &Path,
    ignored: Option<&Reason>,
    rules: &mut Rules,
    selection: &mut Selection,
) -> Result<(), PackError> {
    let io = |source| PackError::io(dir, source);
    rules.enter(dir)?;
    for entry in fs::read_dir(dir)
        .and_then(Iterator::collect::<Result<Vec<_>, _>>)
        .map_err(io)?
    {
        let (path, is_dir) = (entry.path(), entry.file_type().map_err(io)?.is_dir());
        let relative = relative.join(entry.file_name());
        let verdict = match (
            rules.decide(&path, is_dir, ignored),
            built_in_reason(&path, is_dir),
        ) {
            (verdict @ Verdict::Excluded(Reason::Mosecignore), _) | (verdict, None) => verdict,
            // `conda-pack` makes environments that work on other hosts.
            (Verdict::Requested, Some(Reason::CondaEnvironment)) => Verdict::Requested,
            (_, Some(reason)) => Verdict::Excluded(reason),
        };
        let reason = match verdict {
            Verdict::Excluded(reason) => Some(reason),
            Verdict::Searched(reason) => {
                let before = (selection.entries.len(), selection.left_out.len());
                add_entries(&path, &relative, Some(&reason), rules, selection)?;
                (selection.entries.len() == before.0).then(|| {
                    selection.left_out.truncate(before.1);
                    reason
                })
            }
            Verdict::Included | Verdict::Requested => {
                if matches!(verdict, Verdict::Included) {
                    selection
                        .warnings
                        .extend(warning(&path, &relative, is_dir, rules));
                }
                if is_dir {
                    add_entries(&path, &relative, None, rules, selection)?;
                }
                None
            }
        };
        match reason {
            Some(reason) => selection.left_out.push(LeftOut {
                path: relative,
                is_dir,
                reason,
            }),
            None => drop(selection.entries.insert(relative, read_entry(&path)?)),
        }
    }
    rules.leave();
    Ok(())
}

/// Returns the reason to exclude a path that does not depend on ignore files.
pub(crate) fn built_in_reason(path: &Path, is_dir: bool) -> Option<Reason> {
    let name = path.file_name().unwrap_or_default();
    let contains = |file: &str| is_dir && path.join(file).exists();
    let is_compiled = match is_dir {
        true => name == "__pycache__",
        false => path.extension().is_some_and(|extension| extension == "pyc"),
    };
    // In a Git worktree, `.git` is a file.
    if name == ".git" || is_compiled || contains("pyvenv.cfg") {
        Some(Reason::Generated)
    } else if IDENTITY_FILES.into_iter().all(contains) || contains(CA_KEY_FILE) {
        Some(Reason::Identity)
    } else {
        contains("conda-meta/history").then_some(Reason::CondaEnvironment)
    }
}

/// Returns the warning about a selected path that the user has not requested by name.
fn warning(path: &Path, relative: &Path, is_dir: bool, rules: &Rules) -> Option<Warning> {
    if !is_dir && is_env_file(path) {
        return Some(Warning::EnvFile(relative.to_owned()));
    }
    Some(Warning::Braces {
        pattern: rules.pattern_with_braces(path, is_dir)?.to_owned(),
        path: relative.to_owned(),
    })
}

/// Returns whether a file has a name that is usual for environment variables, except for templates of such files.
pub fn is_env_file(path: &Path) -> bool {
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    let is_template = name
        .split('.')
        .any(|part| ["example", "sample", "template", "dist"].contains(&part));
    (name.ends_with(".env") || name.starts_with(".env.") || name == ".envrc") && !is_template
}

fn read_entry(path: &Path) -> Result<Entry, PackError> {
    let io = |source| PackError::io(path, source);
    // Does not follow links.
    let metadata = fs::symlink_metadata(path).map_err(io)?;
    let kind = metadata.file_type();
    if kind.is_dir() {
        return Ok(Entry::Directory);
    }
    if kind.is_symlink() {
        let target = fs::read_link(path).map_err(io)?;
        return Ok(Entry::Link { target });
    }
    if kind.is_file() {
        return Ok(Entry::File {
            bytes: metadata.len(),
            executable: metadata.permissions().mode() & 0o100 != 0,
        });
    }
    let what = match () {
        () if kind.is_socket() => "a socket",
        () if kind.is_fifo() => "a pipe",
        () => "a device",
    };
    Err(PackError::Special {
        path: path.to_owned(),
        what,
    })
}

#[cfg(test)]
mod tests;
