//! Checks that names have one meaning and one place on the path of a request.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use crate::workspace::{root, source_files};

/// The crates that a request passes.
const PATH_OF_A_REQUEST: [&str; 5] = [
    "gateway",
    "node-agent",
    "crates/dispatch",
    "crates/link",
    "crates/jobs",
];
/// Only the public types of these crates appear beside them.
const LIBRARIES: [&str; 2] = ["crates/types", "crates/shm-ring"];
/// These names mean the same in two crates: the parts of each daemon, and the data on a link and on a ring.
const SHARED_NAMES: [&str; 5] = ["Args", "Config", "Service", "Batch", "Payload"];

const RUST_FACTS: &str = "crates/dispatch/src/request/fact.rs";
const PYTHON_FACTS: &str = "python-worker/python/mosec/_facts.py";

#[test]
fn no_type_name_has_two_meanings_on_the_path_of_a_request() -> anyhow::Result<()> {
    let mut files_by_name = BTreeMap::<String, Vec<PathBuf>>::new();
    for (file, code) in rust_code()? {
        let is_in = |crates: &[&str]| crates.iter().any(|it| file.starts_with(it));
        for line in code.lines() {
            let is_visible = is_in(&PATH_OF_A_REQUEST) || (is_in(&LIBRARIES) && line.starts_with("pub "));
            if is_visible && let Some(name) = declared_type(line) {
                files_by_name.entry(name.into()).or_default().push(file.clone());
            }
        }
    }
    assert!(files_by_name.contains_key("Request"), "no types were found");
    files_by_name.retain(|name, files| files.len() > 1 + usize::from(SHARED_NAMES.contains(&name.as_str())));
    assert!(
        files_by_name.is_empty(),
        "give these types distinct names: {files_by_name:#?}"
    );
    Ok(())
}

#[test]
fn each_language_spells_the_facts_of_a_request_in_one_file() -> anyhow::Result<()> {
    let mut sources = rust_code()?;
    sources.extend(python_code()?);
    let known = quoted_facts(&sources[Path::new(RUST_FACTS)]);
    assert!(known.contains("@job"), "no facts were found");
    let in_python = quoted_facts(&sources[Path::new(PYTHON_FACTS)]);
    assert!(
        in_python.is_subset(&known),
        "{in_python:?} has a name that {RUST_FACTS} lacks"
    );
    for (file, code) in &sources {
        if file == Path::new(RUST_FACTS) || file == Path::new(PYTHON_FACTS) {
            continue;
        }
        let spelled = Vec::from_iter(quoted_facts(code).intersection(&known).copied());
        assert!(
            spelled.is_empty(),
            "{} spells {spelled:?}: use `Fact`",
            file.display()
        );
    }
    Ok(())
}

/// Returns the name of the type that a line declares at the top level of its file.
fn declared_type(line: &str) -> Option<&str> {
    let declaration = match line.strip_prefix("pub") {
        Some(rest) if rest.starts_with('(') => rest.split_once(") ")?.1,
        Some(rest) => rest.trim_start(),
        None => line,
    };
    let (keyword, rest) = declaration.split_once(' ')?;
    if !["struct", "enum", "trait", "type"].contains(&keyword) {
        return None;
    }
    rest.split(|it: char| !it.is_alphanumeric()).next()
}

/// Returns the words with `@` that begin a string, or a line in a string.
fn quoted_facts(code: &str) -> BTreeSet<&str> {
    let mut words = BTreeSet::new();
    for (start, _) in code.match_indices('@') {
        let before = code[..start].trim_end_matches('(');
        let name = &code[start + 1..];
        let begins_text = before.ends_with(['"', '\'']) || before.ends_with("\\n");
        if begins_text && name.starts_with(|it: char| it.is_ascii_lowercase()) {
            let length = name.find(|it: char| !it.is_ascii_lowercase() && it != '-');
            words.insert(&code[start..=start + length.unwrap_or(name.len())]);
        }
    }
    words
}

/// Returns the text of each Rust file without its tests, by its path in the workspace.
fn rust_code() -> anyhow::Result<BTreeMap<PathBuf, String>> {
    let root = root().canonicalize()?;
    let mut sources = BTreeMap::new();
    for path in source_files()? {
        let file = path.canonicalize()?.strip_prefix(&root)?.to_owned();
        let module = file.with_extension("");
        if module.iter().any(|part| part == "tests" || part == "simulation") {
            continue;
        }
        let text = std::fs::read_to_string(path)?;
        let code = text.split("#[cfg(test)]\nmod tests {").next().unwrap_or_default();
        sources.insert(file, code.to_owned());
    }
    Ok(sources)
}

/// Returns the text of each file of the Python package, by its path in the workspace.
fn python_code() -> anyhow::Result<BTreeMap<PathBuf, String>> {
    let mut sources = BTreeMap::new();
    let mut dirs = vec![PathBuf::from("python-worker/python")];
    while let Some(dir) = dirs.pop() {
        for entry in root().join(&dir).read_dir()? {
            let entry = entry?;
            let file = dir.join(entry.file_name());
            if entry.path().is_dir() {
                dirs.push(file);
            } else if file.extension().is_some_and(|it| it == "py") {
                sources.insert(file, std::fs::read_to_string(entry.path())?);
            }
        }
    }
    Ok(sources)
}

#[test]
fn declarations_and_quoted_facts_are_recognized() {
    for (line, expected) in [
        ("pub struct Queue<T> {", Some("Queue")),
        ("pub(in crate::a) enum Kind {", Some("Kind")),
        ("type Reply = u8;", Some("Reply")),
        ("    type Error = u8;", None),
        ("/// struct Queue", None),
    ] {
        assert_eq!(declared_type(line), expected, "{line}");
    }
    let code = r#"f("@job:a", b"\n@key-name:", rb"\n(@path:", '@') // `@query`"#;
    assert_eq!(Vec::from_iter(quoted_facts(code)), ["@job", "@key-name", "@path"]);
}
