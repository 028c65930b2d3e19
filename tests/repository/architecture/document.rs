//! Compares the tables in ARCHITECTURE.md and in the upgrade guide with the code.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use mosec_types::feature::Feature;

use crate::workspace::{root, source_files};

/// Returns the files and directories in the table of the hot path.
fn hot_path_entries() -> anyhow::Result<(Vec<PathBuf>, Vec<PathBuf>)> {
    let document = std::fs::read_to_string(root().join("ARCHITECTURE.md"))?;
    let (_, table) = document
        .split_once("## Hot path")
        .context("ARCHITECTURE.md has no section about the hot path")?;
    let table = table.split("\n## ").next().unwrap_or_default();
    let cells = table.lines().filter_map(|line| line.split('|').nth(2));
    let names: BTreeSet<_> = cells
        .flat_map(|cell| cell.split('`').skip(1).step_by(2))
        .flat_map(expand_braces)
        .collect();
    let (mut files, mut dirs) = (Vec::new(), Vec::new());
    for name in names {
        let path = root().join(&name);
        let path = path
            .canonicalize()
            .with_context(|| format!("{name} does not exist"))?;
        if name.ends_with('/') {
            anyhow::ensure!(path.is_dir(), "{name} is not a directory");
            dirs.push(path);
        } else {
            anyhow::ensure!(path.is_file(), "{name} is not a file");
            files.push(path);
        }
    }
    Ok((files, dirs))
}

/// Expands `a/{b,c}.rs` to `a/b.rs` and `a/c.rs`.
fn expand_braces(name: &str) -> Vec<String> {
    let Some((before, rest)) = name.split_once('{') else {
        return vec![name.to_owned()];
    };
    let (choices, after) = rest.split_once('}').unwrap_or((rest, ""));
    choices
        .split(',')
        .map(|choice| format!("{before}{choice}{after}"))
        .collect()
}

#[test]
fn hot_path_table_matches_the_files() -> anyhow::Result<()> {
    let (files, dirs) = hot_path_entries()?;
    assert!(files.len() > 8, "too few files in the table: {files:?}");
    for file in &files {
        assert!(
            has_hot_path_marker(file)?,
            "{} is in the hot path table of ARCHITECTURE.md, but does not begin with `//! Hot path.`",
            file.display()
        );
    }
    for source in source_files()? {
        let source = source.canonicalize()?;
        let is_listed = files.contains(&source) || dirs.iter().any(|dir| source.starts_with(dir));
        assert!(
            is_listed || !has_hot_path_marker(&source)?,
            "{} begins with `//! Hot path.`, but is not in the hot path table of ARCHITECTURE.md",
            source.display()
        );
    }
    Ok(())
}

#[test]
fn the_paths_of_a_request_and_a_deployment_name_files_that_exist() -> anyhow::Result<()> {
    let document = std::fs::read_to_string(root().join("ARCHITECTURE.md"))?;
    let sections = document.split("\n## ").filter(|text| text.starts_with("Path of"));
    let cells = sections
        .flat_map(str::lines)
        .filter_map(|line| line.split('|').nth(2));
    let names: Vec<_> = cells.filter_map(|cell| cell.split('`').nth(1)).collect();
    anyhow::ensure!(!names.is_empty(), "ARCHITECTURE.md has no table of a path");
    for name in names {
        assert!(
            root().join(name).is_file(),
            "{name} in ARCHITECTURE.md does not exist"
        );
    }
    Ok(())
}

/// Returns whether a file begins with the comment that marks the hot path.
fn has_hot_path_marker(source: &Path) -> std::io::Result<bool> {
    Ok(std::fs::read_to_string(source)?.starts_with("//! Hot path."))
}

#[test]
fn the_upgrade_guide_has_the_release_of_each_feature() -> anyhow::Result<()> {
    let guide = std::fs::read_to_string(root().join("docs/guides/upgrade.md"))?;
    let section = guide.split("\n## ").find(|it| it.starts_with("New settings"));
    let lines = section
        .context("the guide has no section about new settings")?
        .lines();
    let rows: Vec<_> = lines.filter_map(|line| line.split_once(" | ")).collect();
    let mut previous = Vec::new();
    for name in Feature::names_of_build() {
        let row = rows.iter().find(|row| row.0.contains(&format!("`{name}`")));
        let (_, needs) = row.with_context(|| format!("add `{name}` to the new settings in upgrade.md"))?;
        let numbers = needs.split(['.', ',', ' ']).take(3).map(str::parse);
        let release = numbers.collect::<Result<Vec<u32>, _>>()?;
        assert!(
            release >= previous,
            "`{name}` needs an older release than the feature before it"
        );
        previous = release;
    }
    Ok(())
}
