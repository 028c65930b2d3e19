//! Checks the dependencies between crates.

use std::collections::BTreeSet;

use anyhow::Context as _;

use crate::workspace::{cargo, cargo_metadata, rows, text};

/// The crates of this workspace from the bottom up, with those that each may use. The names lack the prefix `mosec-`.
const LAYERS: &[(&str, &str)] = &[
    ("types", ""),
    ("files", ""),
    ("commit", ""),
    ("tasks", ""),
    ("os", "types"),
    ("shm-ring", "types os"),
    ("failures", "types"),
    ("bundle", "types files"),
    ("tls", "types files"),
    ("link", "types tasks os shm-ring tls"),
    ("api", "types files tasks tls"),
    ("telemetry", "types tasks os tls"),
    ("jobs", "types files tasks os tls"),
    ("provision", "types files tasks os bundle tls api telemetry"),
    ("scheduler", "types tls"),
    ("dispatch", "types tasks link telemetry"),
    (
        "gateway",
        "types files commit tasks os failures tls link api telemetry jobs dispatch",
    ),
    (
        "node-agent",
        "types files commit tasks os failures shm-ring bundle tls link api telemetry provision dispatch",
    ),
    (
        "control-plane",
        "types files commit tasks os bundle tls api telemetry scheduler",
    ),
    ("manifest", "types files"),
    ("cli", "types files tls api"),
    ("client-tools", "types files os tls telemetry cli"),
    (
        "mosectl",
        "types files os bundle tls api telemetry jobs provision scheduler manifest cli client-tools",
    ),
    (
        "programs",
        "types files commit tasks os bundle tls api telemetry provision scheduler cli mosectl gateway node-agent control-plane",
    ),
    (
        "python",
        "types files commit tasks os shm-ring telemetry provision scheduler dispatch manifest gateway node-agent control-plane programs",
    ),
    ("tests", "types os tls api"),
    ("bench-axum", ""),
];

/// Crates, and those that neither they nor their tests may compile, even indirectly. This keeps rebuilds short.
const INDEPENDENT: &[(&str, &str)] = &[
    ("control-plane", "link"),
    ("jobs", "link"),
    ("dispatch", "tonic"),
    ("failures", "tonic link"),
    ("manifest", "tonic"),
    ("mosectl", "gateway node-agent control-plane link"),
    ("scheduler", "tonic openraft"),
];

fn short_name(package: &str) -> &str {
    package.strip_prefix("mosec-").unwrap_or(package)
}

#[test]
fn crates_have_only_allowed_dependencies() -> anyhow::Result<()> {
    let metadata = cargo_metadata()?;
    let listed = BTreeSet::from_iter(LAYERS.iter().map(|(name, _)| *name));
    assert_eq!(
        rows(&metadata["packages"]).count(),
        listed.len(),
        "LAYERS must list each crate"
    );
    for package in rows(&metadata["packages"]) {
        let name = text(&package["name"]);
        let Some((_, allowed)) = LAYERS.iter().find(|(it, _)| *it == short_name(&name)) else {
            panic!("add {name} to LAYERS");
        };
        for dependency in rows(&package["dependencies"]) {
            if dependency["kind"] == "dev" || dependency["path"].is_null() {
                continue;
            }
            let dependency = text(&dependency["name"]);
            assert!(
                allowed.split(' ').any(|it| it == short_name(&dependency)),
                "{name} depends on {dependency}, which LAYERS does not allow"
            );
        }
    }
    Ok(())
}

#[test]
fn independent_crates_do_not_compile_each_other() -> anyhow::Result<()> {
    let metadata = cargo_metadata()?;
    for (name, others) in INDEPENDENT {
        let mut packages = rows(&metadata["packages"]).map(|package| text(&package["name"]));
        let package = packages
            .find(|it| short_name(it) == *name)
            .context("unknown crate")?;
        let package = format!("--package={package}");
        let tree = cargo(&["tree", "--offline", "--prefix=none", &package])?;
        let compiled = BTreeSet::from_iter(
            tree.lines()
                .filter_map(|line| line.split(' ').next())
                .map(short_name),
        );
        assert!(
            compiled.contains(name),
            "unexpected output of `cargo tree`: {tree}"
        );
        for other in others.split(' ') {
            assert!(
                !compiled.contains(other),
                "{name} compiles {other}: `cargo tree {package} --invert` with that package shows why"
            );
        }
    }
    Ok(())
}

#[test]
fn the_dockerfile_copies_the_manifest_of_each_crate() -> anyhow::Result<()> {
    let metadata = cargo_metadata()?;
    let root = text(&metadata["workspace_root"]);
    let dockerfile = std::fs::read_to_string(format!("{root}/Dockerfile"))?;
    for package in rows(&metadata["packages"]) {
        let line = text(&package["manifest_path"]).replacen(&format!("{root}/"), "COPY ", 1);
        assert!(
            dockerfile.contains(&line),
            "the Dockerfile needs a line with `{line}`"
        );
    }
    Ok(())
}
