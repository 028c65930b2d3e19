//! Applies `include` and `exclude` to paths. Pure.

use globset::{Glob, GlobSet, GlobSetBuilder};

use super::error::WeightsError;

/// As for files of the hub, `*` also matches slashes, and a directory stands for all files below it.
pub(super) struct Patterns {
    include: GlobSet,
    exclude: GlobSet,
    /// For each pattern of `include`, the text before its first wildcard.
    prefixes: Vec<String>,
}

const WILDCARDS: [char; 4] = ['*', '?', '[', '{'];

impl Patterns {
    pub(super) fn new(include: &[String], exclude: &[String]) -> Result<Self, WeightsError> {
        let prefixes = include
            .iter()
            .filter_map(|pattern| pattern.split(WILDCARDS).next());
        Ok(Self {
            include: compile(include)?,
            exclude: compile(exclude)?,
            prefixes: prefixes.map(Into::into).collect(),
        })
    }

    pub(super) fn selects(&self, file: &str) -> bool {
        (self.include.is_empty() || self.include.is_match(file)) && !self.exclude.is_match(file)
    }

    /// Returns whether a directory, whose name ends with a slash, can contain selected files.
    pub(super) fn enters(&self, dir: &str) -> bool {
        let overlaps = |prefix: &String| prefix.starts_with(dir) || dir.starts_with(prefix);
        (self.include.is_empty() || self.prefixes.iter().any(overlaps)) && !self.exclude.is_match(dir)
    }
}

/// Returns whether a pattern is the name of one file or directory.
pub(super) fn is_name(pattern: &str) -> bool {
    !pattern.contains(WILDCARDS)
}

fn compile(patterns: &[String]) -> Result<GlobSet, globset::Error> {
    let mut set = GlobSetBuilder::new();
    for pattern in patterns {
        set.add(Glob::new(pattern)?);
        set.add(Glob::new(&format!("{}/*", pattern.trim_end_matches('/')))?);
    }
    set.build()
}
