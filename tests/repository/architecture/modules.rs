//! Checks the modules inside each crate. Each rule returns its violations, together with their fix.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::path::{Path, PathBuf};

use crate::source::Source;
use crate::workspace::{root, source_files};

/// Directories whose entries are layers, like those of each `src`.
const LAYERED_DIRS: [&str; 3] = [
    "crates/scheduler/src/state",
    "gateway/src/http",
    "gateway/src/request",
];
/// Directories that only make decisions. Simulations and tests run them without a runtime.
const PURE_DIRS: [&str; 2] = ["crates/scheduler/src/state", "crates/scheduler/src/planner"];
/// Maximum number of files directly in a `src`, without tests. The aim is ten.
const MAX_LOOSE_FILES: usize = 12;

/// One test applies all rules, because parsing the workspace takes seconds.
#[test]
fn modules_follow_the_rules() -> anyhow::Result<()> {
    let sources = Sources::of_workspace()?;
    let roots = || sources.crate_roots().into_iter();
    let layered = roots().chain(LAYERED_DIRS.map(Path::new));
    let files = roots().flat_map(|dir| sources.below(dir));
    let dirs: BTreeSet<_> = files.filter_map(|source| source.file.parent()).collect();
    let pure = PURE_DIRS.iter().map(Path::new);

    let mut violations = Vec::new();
    violations.extend(layered.filter_map(|dir| sources.shortest_cycle(dir)));
    violations.extend(dirs.into_iter().filter_map(|dir| sources.sibling_cycle(dir)));
    violations.extend(pure.flat_map(|dir| sources.uses_of_tokio(dir)));
    violations.extend(roots().filter_map(|dir| sources.too_many_files(dir)));
    violations.extend(sources.unusual_names());
    assert!(violations.is_empty(), "\n{}", violations.join("\n"));
    Ok(())
}

struct Sources(Vec<Source>);

impl Sources {
    fn of_workspace() -> anyhow::Result<Self> {
        let root = root().canonicalize()?;
        let parse = |file: PathBuf| {
            let text = std::fs::read_to_string(&file)?;
            Source::parse(file.canonicalize()?.strip_prefix(&root)?, &text)
        };
        Ok(Self(
            source_files()?.into_iter().map(parse).collect::<Result<_, _>>()?,
        ))
    }

    fn crate_roots(&self) -> BTreeSet<&Path> {
        self.0.iter().map(|source| &*source.crate_root).collect()
    }

    /// Returns the files in a directory and below it, except those that only tests use.
    fn below(&self, dir: &Path) -> Vec<&Source> {
        let tests: Vec<_> = self.0.iter().flat_map(|source| &source.test_modules).collect();
        let is_test = |source: &Source| tests.iter().any(|test| source.module.starts_with(test));
        let sources = self
            .0
            .iter()
            .filter(|source| source.file.starts_with(dir) && !is_test(source));
        let sources: Vec<_> = sources.collect();
        assert!(!sources.is_empty(), "{} has no source files", dir.display());
        sources
    }

    /// Describes a cycle between the entries of `dir`. Its own `lib.rs` or `mod.rs` is one of them.
    fn shortest_cycle(&self, dir: &Path) -> Option<String> {
        self.cycle_among(dir, |_| true)
    }

    /// Describes a cycle that does not pass through the `lib.rs` or `mod.rs` of `dir`. An item that this file only
    /// re-exports belongs to the entry that defines it.
    fn sibling_cycle(&self, dir: &Path) -> Option<String> {
        self.cycle_among(dir, |entry| entry != dir)
    }

    fn cycle_among(&self, dir: &Path, counts: impl Fn(&Path) -> bool) -> Option<String> {
        let sources = self.below(dir);
        let modules: BTreeSet<_> = sources.iter().map(|source| &*source.module).collect();
        let entry_of = |path: &Path| {
            let is_entry = |module: &&Path| module.parent() == Some(dir) && modules.contains(module);
            path.ancestors().find(is_entry).unwrap_or(dir).to_owned()
        };
        let parent = sources
            .iter()
            .filter(|source| source.module == dir && !counts(dir));
        let reexports: Vec<_> = parent.flat_map(|source| &source.imports).collect();
        let origin_of = |import: &Path| {
            let entry = entry_of(import);
            let is_same = |path: &&&PathBuf| {
                path.file_name()
                    .is_some_and(|name| import.starts_with(dir.join(name)))
            };
            if entry != dir {
                return entry;
            }
            reexports
                .iter()
                .find(is_same)
                .map_or(entry, |path| entry_of(path))
        };
        // For each entry, the other entries that it imports, each with one example.
        let mut edges: BTreeMap<PathBuf, BTreeMap<PathBuf, String>> = BTreeMap::new();
        for source in &sources {
            for import in source.imports.iter().filter(|import| import.starts_with(dir)) {
                let (from, to) = (entry_of(&source.module), origin_of(import));
                if from != to && counts(&to) {
                    let name = import.strip_prefix(&source.crate_root).ok()?.to_string_lossy();
                    let example = format!(
                        "{} imports crate::{}",
                        source.file.display(),
                        name.replace('/', "::")
                    );
                    edges.entry(from).or_default().insert(to, example);
                }
            }
        }
        let cycle_through = |start: &PathBuf| {
            let (mut queue, mut seen) = (VecDeque::from([(start, Vec::new())]), BTreeSet::new());
            while let Some((entry, steps)) = queue.pop_front() {
                for (next, example) in edges.get(entry).into_iter().flatten() {
                    let steps = [&steps[..], &[example.as_str()]].concat();
                    if next == start {
                        return Some(steps);
                    } else if seen.insert(next) {
                        queue.push_back((next, steps));
                    }
                }
            }
            None
        };
        let cycle = edges.keys().filter_map(cycle_through).min_by_key(Vec::len)?;
        Some(format!(
            "the modules of {} form a cycle:\n  {}\nMove the item to a lower module, or pass only the parts that are needed. \
             Import an item from its own module, not through lib.rs or mod.rs.",
            dir.display(),
            cycle.join("\n  ")
        ))
    }

    fn uses_of_tokio(&self, dir: &Path) -> Vec<String> {
        let is_tokio = |import: &PathBuf| {
            import
                .iter()
                .any(|name| name.to_string_lossy().starts_with("tokio"))
        };
        let users = self
            .below(dir)
            .into_iter()
            .filter(|source| source.imports.iter().any(is_tokio));
        let fix = "take the time as an argument, and leave waiting and I/O to the caller";
        users
            .map(|source| format!("{} uses tokio: {fix}", source.file.display()))
            .collect()
    }

    fn too_many_files(&self, dir: &Path) -> Option<String> {
        let is_loose = |source: &&Source| source.file.parent() == Some(dir);
        let count = self.below(dir).into_iter().filter(is_loose).count();
        let fix = "group them in directories by job";
        (count > MAX_LOOSE_FILES).then(|| format!("{} has {count} loose files: {fix}", dir.display()))
    }

    fn unusual_names(&self) -> impl Iterator<Item = String> {
        self.0.iter().filter_map(|source| {
            let dir = source.file.with_extension("");
            let problem = if source.has_path_attribute {
                "uses #[path]: put the module in the file that its name implies, such as foo/tests.rs"
            } else if dir.to_string_lossy().ends_with("_tests") {
                "is beside the code that it tests: make it an inline module, or foo/tests.rs"
            } else if self.0.iter().any(|other| other.file.starts_with(&dir)) {
                "is beside a directory of the same name: make it the mod.rs of this directory"
            } else {
                return None;
            };
            Some(format!("{} {problem}", source.file.display()))
        })
    }
}

/// Shows on small crates that each rule can fail.
mod rules {
    use super::*;

    fn sources(files: &[(&str, &str)]) -> Sources {
        let parse = |(name, text): &(&str, &str)| Source::parse(&Path::new("src").join(name), text);
        Sources(
            files
                .iter()
                .map(parse)
                .collect::<Result<_, _>>()
                .expect("the code is valid"),
        )
    }

    #[test]
    fn a_cycle_is_reported_with_its_imports() {
        let cycle = |last| {
            let files = [
                ("lib.rs", "pub use a::A;"),
                ("a.rs", "use crate::b::inner::B;"),
                ("b/mod.rs", "#[cfg(test)] mod tests;"),
                ("b/inner.rs", "fn f() { crate::c::g() }"),
                ("b/tests.rs", "use crate::a::A;"),
                ("c.rs", last),
            ];
            sources(&files).shortest_cycle(Path::new("src"))
        };
        assert_eq!(cycle("use a::A;"), None, "this `a` is another crate");
        let expected = "cycle:\n  src/a.rs imports crate::b::inner::B\n  src/b/inner.rs imports crate::c::g\n  \
                        src/c.rs imports crate::a::A\nMove";
        assert!(cycle("use super::a::A;").is_some_and(|text| text.contains(expected)));
        assert!(cycle("use crate::A;").is_some_and(|text| text.contains("src/lib.rs imports crate::a::A")));
    }

    #[test]
    fn a_cycle_inside_a_directory_concerns_only_this_directory() {
        let sources = sources(&[("d/mod.rs", "use self::a::A;"), ("d/a.rs", "use super::*;")]);
        assert_eq!(sources.shortest_cycle(Path::new("src")), None);
        assert!(sources.shortest_cycle(Path::new("src/d")).is_some());
    }

    #[test]
    fn siblings_may_import_their_parent_but_not_each_other() {
        for (last, is_reported) in [
            ("use super::D;", false),
            ("use super::a::A;", true),
            ("use super::A;", true),
        ] {
            let files = [
                ("d/mod.rs", "use self::a::A;"),
                ("d/a.rs", "use super::b::B;"),
                ("d/b.rs", last),
            ];
            let cycle = sources(&files).sibling_cycle(Path::new("src/d"));
            assert_eq!(cycle.is_some(), is_reported, "{last}");
        }
    }

    #[test]
    fn tokio_is_reported_outside_of_tests() {
        let sources = sources(&[
            ("d/a.rs", "fn f() { tokio::time::Instant::now(); }"),
            ("d/b.rs", "#[cfg(test)] use tokio::spawn;"),
            ("e.rs", "use tokio::spawn;"),
        ]);
        let users = sources.uses_of_tokio(Path::new("src/d"));
        assert!(
            matches!(&users[..], [only] if only.starts_with("src/d/a.rs")),
            "{users:?}"
        );
    }

    #[test]
    fn only_loose_files_count_against_the_limit() {
        for (last, is_reported) in [("last.rs", true), ("d/last.rs", false)] {
            let names: Vec<_> = (0..MAX_LOOSE_FILES)
                .map(|number| format!("m{number}.rs"))
                .collect();
            let files: Vec<_> = names
                .iter()
                .map(|name| (&name[..], ""))
                .chain([(last, "")])
                .collect();
            assert_eq!(
                sources(&files).too_many_files(Path::new("src")).is_some(),
                is_reported
            );
        }
    }

    #[test]
    fn unusual_names_are_reported() {
        let sources = sources(&[
            ("a.rs", "#[cfg(test)]\n#[path = \"a_tests.rs\"]\nmod tests;"),
            ("a_tests.rs", ""),
            ("b.rs", ""),
            ("b/inner.rs", ""),
            ("c/mod.rs", ""),
            ("c/tests.rs", ""),
        ]);
        let files: Vec<_> = sources.unusual_names().collect();
        let files: Vec<_> = files.iter().filter_map(|text| text.split(' ').next()).collect();
        assert_eq!(files, ["src/a.rs", "src/a_tests.rs", "src/b.rs"]);
    }
}
