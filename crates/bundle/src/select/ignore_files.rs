//! Reads `.mosecignore` and the ignore rules of Git, and decides which paths they exclude.

use std::path::{Path, PathBuf};

use ignore::Match;
use ignore::gitignore::{Gitignore, GitignoreBuilder, Glob};
use mosec_files::text;

use crate::error::PackError;
use crate::limits::IGNORE_FILE;
use crate::select::git_patterns;
use crate::select::repository::Repository;
use crate::select::selection::{Reason, Warning};

/// The rules of a directory and of those above it, outermost first.
pub(crate) struct Rules {
    root: PathBuf,
    levels: Vec<Level>,
    pub(crate) warnings: Vec<Warning>,
}

/// The rules of one directory.
struct Level {
    own: Gitignore,
    /// Directories that `!` patterns of `own` name, and whether a pattern has wildcards for their subdirectories.
    named_dirs: Vec<(PathBuf, bool)>,
    git: Gitignore,
    /// The lines of `.gitignore` with braces, read as alternatives.
    git_with_braces: Gitignore,
    /// The repository that begins in this directory, with the patterns of its exclude files. No rule of Git from further
    /// up applies in it.
    repository: Option<(Repository, Gitignore)>,
}

/// The decision of the rules about a path.
pub(crate) enum Verdict {
    Included,
    /// A `!` pattern of `.mosecignore` matches.
    Requested,
    Excluded(Reason),
    /// Git ignores this directory, but it may contain files that are tracked or requested.
    Searched(Reason),
}

impl Rules {
    /// Reads the rules of the parents of `root`, if it is in a Git repository.
    pub(crate) fn above(root: &Path, in_git: bool) -> Result<Self, PackError> {
        let mut rules = Self {
            root: root.to_owned(),
            levels: Vec::new(),
            warnings: Vec::new(),
        };
        if let Some(top) = root.ancestors().find(|dir| in_git && is_repository(dir)) {
            let parents: Vec<_> = root.ancestors().skip(1).collect();
            for dir in parents.into_iter().rev() {
                rules.push(dir, dir.starts_with(top))?;
            }
        }
        Ok(rules)
    }

    /// Adds the rules of the root, or of a subdirectory of the last directory.
    pub(crate) fn enter(&mut self, dir: &Path) -> Result<(), PackError> {
        self.push(dir, true)
    }

    pub(crate) fn leave(&mut self) {
        self.levels.pop();
    }

    fn push(&mut self, dir: &Path, uses_git: bool) -> Result<(), PackError> {
        let repository = match uses_git && is_repository(dir) {
            true => Some(self.read_repository(dir)?),
            false => None,
        };
        let current = repository.as_ref().or(self.repository());
        let ignores_case = current.is_some_and(|(repository, _)| repository.ignores_case);
        let (own_file, git_file) = (dir.join(IGNORE_FILE), dir.join(".gitignore"));
        let own = read_text(&own_file)?;
        let git = if uses_git {
            read_text(&git_file)?
        } else {
            String::new()
        };
        let with_braces = git.lines().filter(|line| line.contains('{'));
        self.levels.push(Level {
            own: compile(dir, &own_file, own.lines(), false)?,
            named_dirs: own.lines().filter_map(|line| named_dir(dir, line)).collect(),
            git: compile(
                dir,
                &git_file,
                git.lines().filter_map(git_patterns::translate),
                ignores_case,
            )?,
            git_with_braces: compile(dir, &git_file, with_braces, false)
                .unwrap_or_else(|_| Gitignore::empty()),
            repository,
        });
        Ok(())
    }

    fn read_repository(&mut self, top: &Path) -> Result<(Repository, Gitignore), PackError> {
        let repository = Repository::read(top).unwrap_or_else(|error| {
            self.warnings.push(Warning::GitFailed {
                repository: top.to_owned(),
                cause: error.to_string(),
            });
            Repository::without_git(top)
        });
        let mut builder = GitignoreBuilder::new(top);
        for file in &repository.exclude_files {
            let text = read_text(file)?;
            let lines = text.lines().filter_map(git_patterns::translate);
            add_lines(&mut builder, file, lines, repository.ignores_case)?;
        }
        let excludes = builder.build().map_err(|source| invalid(top, source))?;
        // A repository in the home directory often excludes `*`. That says nothing about a project below it.
        let mut dirs = self
            .root
            .ancestors()
            .filter(|dir| dir.starts_with(top) && *dir != top);
        let is_unrelated = dirs.any(|dir| excludes.matched(dir, true).is_ignore())
            && !repository.tracks_files_in(&self.root);
        Ok((
            repository,
            if is_unrelated {
                Gitignore::empty()
            } else {
                excludes
            },
        ))
    }

    /// Decides about an entry of the last directory. `inherited`: the reason if Git ignores that directory.
    ///
    /// `.mosecignore` decides first, then the index, `.gitignore`, and the exclude files. Among files with the same name,
    /// the innermost one with a matching pattern decides.
    pub(crate) fn decide(&self, path: &Path, is_dir: bool, inherited: Option<&Reason>) -> Verdict {
        match first_match(self.levels.iter().rev().map(|level| &level.own), path, is_dir) {
            Match::Ignore(_) => return Verdict::Excluded(Reason::Mosecignore),
            Match::Whitelist(_) => return Verdict::Requested,
            Match::None => {}
        }
        let (repository, excludes) = self.repository().map(|(one, other)| (one, other)).unzip();
        if repository.is_some_and(|repository| repository.tracks(path)) {
            return Verdict::Included;
        }
        let patterns = self.git_levels().map(|level| &level.git).chain(excludes);
        let reason = match (inherited, first_match(patterns, path, is_dir)) {
            (Some(reason), _) => reason.clone(),
            (None, Match::Ignore(glob)) => Reason::Git(glob.from().unwrap_or(path).to_owned()),
            (None, _) => return Verdict::Included,
        };
        let mut named_dirs = self.levels.iter().flat_map(|level| &level.named_dirs);
        let is_named =
            named_dirs.any(|(dir, is_deep)| dir.starts_with(path) || *is_deep && path.starts_with(dir));
        if is_dir && (is_named || repository.is_some_and(|repository| repository.tracks_files_in(path))) {
            return Verdict::Searched(reason);
        }
        Verdict::Excluded(reason)
    }

    /// Returns the pattern of `.gitignore` that would exclude an untracked `path` if braces listed alternatives.
    pub(crate) fn pattern_with_braces(&self, path: &Path, is_dir: bool) -> Option<&str> {
        let is_tracked = self
            .repository()
            .is_some_and(|(repository, _)| repository.tracks(path));
        match first_match(
            self.git_levels().map(|level| &level.git_with_braces),
            path,
            is_dir,
        ) {
            Match::Ignore(glob) if !is_tracked => Some(glob.original()),
            _ => None,
        }
    }

    fn repository(&self) -> Option<&(Repository, Gitignore)> {
        self.levels
            .iter()
            .rev()
            .find_map(|level| level.repository.as_ref())
    }

    /// Returns the directories in the innermost repository, innermost first.
    fn git_levels(&self) -> impl Iterator<Item = &Level> {
        let top = self.levels.iter().rposition(|level| level.repository.is_some());
        self.levels[top.unwrap_or(0)..].iter().rev()
    }
}

pub(super) fn is_repository(dir: &Path) -> bool {
    dir.join(".git").exists()
}

fn first_match<'a>(files: impl Iterator<Item = &'a Gitignore>, path: &Path, is_dir: bool) -> Match<&'a Glob> {
    let mut matches = files.map(|patterns| patterns.matched(path, is_dir));
    matches.find(|found| !found.is_none()).unwrap_or(Match::None)
}

/// Returns `dir/models` for the line `!models/*.onnx`, and whether wildcards for its subdirectories follow.
fn named_dir(dir: &Path, line: &str) -> Option<(PathBuf, bool)> {
    let (parents, _) = line
        .strip_prefix('!')?
        .trim_end()
        .trim_matches('/')
        .rsplit_once('/')?;
    let is_literal = |name: &&str| !name.contains(['*', '?', '[', '{', '\\']);
    let literal: PathBuf = parents.split('/').take_while(is_literal).collect();
    let is_deep = literal != Path::new(parents);
    (literal != Path::new("")).then(|| (dir.join(literal), is_deep))
}

/// Returns the patterns in the `.mosecignore` of `dir`.
pub(crate) fn read_own_patterns(dir: &Path) -> Result<Gitignore, PackError> {
    let file = dir.join(IGNORE_FILE);
    compile(dir, &file, read_text(&file)?.lines(), false)
}

/// Returns the text of an ignore file, which is empty if the file does not exist.
///
/// # Errors
///
/// Returns an error if the file cannot be read, because its author may have wanted to exclude a secret.
fn read_text(file: &Path) -> Result<String, PackError> {
    if !file.is_file() {
        return Ok(String::new());
    }
    text::read_with_guess(file).map_err(|source| PackError::io(file, source))
}

fn compile(
    dir: &Path,
    file: &Path,
    lines: impl Iterator<Item: AsRef<str>>,
    ignores_case: bool,
) -> Result<Gitignore, PackError> {
    let mut builder = GitignoreBuilder::new(dir);
    add_lines(&mut builder, file, lines, ignores_case)?;
    builder.build().map_err(|source| invalid(file, source))
}

fn add_lines(
    builder: &mut GitignoreBuilder,
    file: &Path,
    lines: impl Iterator<Item: AsRef<str>>,
    ignores_case: bool,
) -> Result<(), PackError> {
    let invalid = |source| invalid(file, source);
    builder.case_insensitive(ignores_case).map_err(invalid)?;
    for line in lines {
        builder
            .add_line(Some(file.to_owned()), line.as_ref())
            .map_err(invalid)?;
    }
    Ok(())
}

fn invalid(file: &Path, source: ignore::Error) -> PackError {
    PackError::Pattern {
        path: file.to_owned(),
        source,
    }
}
