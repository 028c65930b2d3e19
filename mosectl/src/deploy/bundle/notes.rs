//! Formats notes about files that a bundle lacks or contains unexpectedly. Pure.

use mosec_bundle::{IGNORE_FILE, LeftOut, Reason, Selection, is_env_file};
use mosec_cli::terminal::sanitize;

/// Maximum number of paths in the note, and of warnings.
const MAX_LISTED: usize = 8;
/// Files and directories of editors and development tools, which no service needs.
const TOOL_NAMES: [&str; 12] = [
    ".DS_Store",
    ".coverage",
    ".hypothesis",
    ".idea",
    ".ipynb_checkpoints",
    ".mypy_cache",
    ".nox",
    ".pytest_cache",
    ".ruff_cache",
    ".tox",
    ".vscode",
    "htmlcov",
];
const TOOL_SUFFIXES: [&str; 4] = [".egg-info", ".log", ".swp", "~"];

/// Returns the warnings of a selection, and a note about excluded files that the service may need.
pub(super) fn summary(selection: &Selection) -> String {
    let mut text = warnings(selection, MAX_LISTED);
    let mut missing: Vec<_> = selection
        .left_out
        .iter()
        .filter(|entry| may_be_expected(entry))
        .collect();
    // Modules and settings first, because a service is most likely to fail without them.
    missing.sort_by_key(|entry| {
        entry.path.extension().is_none_or(|end| end != "py") && !is_env_file(&entry.path)
    });
    let mut names: Vec<_> = missing
        .iter()
        .take(MAX_LISTED)
        .map(|entry| name_of(entry))
        .collect();
    if missing.len() > MAX_LISTED {
        names.push(format!("and {} more", missing.len() - MAX_LISTED));
    }
    if !names.is_empty() {
        text += &format!(
            "left out: {} (`mosectl deploy --list-files` shows why; a line `!PATH` in {IGNORE_FILE} overrides Git)\n",
            names.join(", ")
        );
    }
    sanitize(&text)
}

/// Returns all warnings of a selection, and each excluded path with its reason.
pub(super) fn details(selection: &Selection) -> String {
    let line = |entry: &LeftOut| format!("left out {}: {}\n", name_of(entry), entry.reason);
    let lines: String = selection.left_out.iter().map(line).collect();
    sanitize(&(lines + &warnings(selection, usize::MAX)))
}

fn warnings(selection: &Selection, limit: usize) -> String {
    let listed = selection.warnings.iter().take(limit);
    let mut text: String = listed.map(|warning| format!("warning: {warning}\n")).collect();
    if selection.warnings.len() > limit {
        text += "warning: `mosectl deploy --list-files` shows more warnings\n";
    }
    text
}

/// Returns whether a rule excludes the entry that the user has not written for uploads.
fn may_be_expected(entry: &LeftOut) -> bool {
    let is_of_tool = entry.path.iter().any(|name| {
        let name = name.to_string_lossy();
        TOOL_NAMES.contains(&&*name) || TOOL_SUFFIXES.iter().any(|suffix| name.ends_with(suffix))
    });
    !is_of_tool
        && !matches!(
            entry.reason,
            Reason::Mosecignore | Reason::Generated | Reason::ModelFiles
        )
}

fn name_of(entry: &LeftOut) -> String {
    format!("{}{}", entry.path.display(), if entry.is_dir { "/" } else { "" })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn summary_of(paths: &str, reason: &Reason) -> String {
        let mut selection = Selection::default();
        selection.left_out.extend(paths.split(' ').map(|path| LeftOut {
            path: path.trim_end_matches('/').into(),
            is_dir: path.ends_with('/'),
            reason: reason.clone(),
        }));
        summary(&selection)
    }

    #[test]
    fn the_summary_names_only_files_that_a_service_may_need() {
        let git = Reason::Git("/app/.gitignore".into());
        assert_eq!(summary_of(".mypy_cache/3.11/ a.log app.egg-info/", &git), "");
        assert_eq!(summary_of("weights.bin", &Reason::Mosecignore), "");
        assert_eq!(summary_of(".venv/", &Reason::Generated), "");
        let text = summary_of("models/ \x1b 1 2 3 4 5 6 z_pb2.py", &git);
        assert!(
            text.starts_with("left out: z_pb2.py, models/,  , 1, 2, 3, 4, 5, and 1 more ("),
            "{text}"
        );
    }
}
