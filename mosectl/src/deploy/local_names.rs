//! Finds names of packages that are really files of the project. An index may have a stranger's package with such a name.

use std::path::{Path, PathBuf};

use super::print_warnings;

/// Endings of the files that list packages.
const LIST_ENDINGS: [&str; 7] = [".txt", ".in", ".pip", ".lock", ".toml", ".yml", ".yaml"];
/// Well-known packages that have one of these endings.
const PACKAGES: [&str; 2] = ["ruamel.yaml", "flufl.lock"];

/// Returns whether a name looks like a file that lists packages.
pub(super) fn looks_like_list(name: &str) -> bool {
    let name = name.to_lowercase();
    let has_ending = LIST_ENDINGS.iter().any(|end| name.ends_with(end));
    (has_ending && !PACKAGES.contains(&name.as_str()) && !name.contains([':', '@', '$'])) || name == "pipfile"
}

/// Splits a text such as `pyproject.toml[server]` into the name and the extras with their brackets.
pub(super) fn split_extras(text: &str) -> (&str, &str) {
    match text.rfind('[') {
        Some(at) if text.ends_with(']') => (text[..at].trim_end(), &text[at..]),
        _ => (text, ""),
    }
}

/// Returns the file with packages that an entry of a list names, with its extras. `dirs`: where to look for it.
pub(super) fn find_list(entry: &str, dirs: &[&Path]) -> Option<PathBuf> {
    let (name, extras) = split_extras(entry.trim());
    let dir = dirs.iter().find(|dir| dir.join(name).is_file())?;
    let name = name.trim_start_matches("./");
    looks_like_list(name).then(|| dir.join(format!("{name}{extras}")))
}

/// Checks that a line which installers take for a package is not meant as a path in one of `dirs`.
///
/// `place`: start of the messages. A name without a dot only gets a warning, because many projects have a directory
/// with the name of a package that they need.
pub(super) fn check(line: &str, dirs: &[&Path], place: &str) -> Result<(), String> {
    let (name, _) = split_extras(line.split(';').next().unwrap_or_default().trim());
    let is_name_char = |c: char| c.is_ascii_alphanumeric() || "._-".contains(c);
    if !name.starts_with(|c: char| c.is_ascii_alphanumeric()) || !name.chars().all(is_name_char) {
        return Ok(());
    }
    let for_package = format!("write `{name}>=0` if you mean the package");
    let has_code = |dir: &Path| {
        let marks = ["pyproject.toml", "setup.py", "__init__.py"];
        marks.iter().any(|mark| dir.join(mark).is_file())
    };
    let (found, fix) = match dirs.iter().map(|dir| dir.join(name)).find(|path| path.exists()) {
        Some(path) if path.is_file() && name.contains('.') => {
            let fix = match looks_like_list(name) {
                true => format!("write `-r {name}` to install its packages"),
                false => "remove it".to_owned(),
            };
            return Err(format!(
                "{place}expected a package, found the file {name}: {fix}, or {for_package}"
            ));
        }
        Some(path) if path.is_file() => ("the project has a file", format!("write `-r {name}` to read it")),
        Some(path) if has_code(&path) => (
            "the project has a directory",
            format!("write `./{name}` to install that, remove the line if the code only imports it"),
        ),
        None if looks_like_list(name) => ("there is no file", "correct the name".to_owned()),
        _ => return Ok(()),
    };
    print_warnings(&[format!(
        "{place}the nodes install {name} from a package index, and {found} with this name: {fix}, or {for_package}"
    )]);
    Ok(())
}
