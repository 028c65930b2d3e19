//! Checks the dependencies between crates.

use std::collections::{BTreeMap, BTreeSet};

use crate::workspace::{cargo_metadata, rows, text};

/// Allowed dependencies of each crate on other crates of this workspace, including indirect ones.
const ALLOWED_DEPENDENCIES: [(&str, &[&str]); 16] = [
    ("mosec-types", &[]),
    ("mosec-files", &[]),
    ("mosec-commit", &[]),
    ("mosec-bundle", &["mosec-types", "mosec-files"]),
    ("mosec-shm-ring", &["mosec-types"]),
    ("mosec-wire", &["mosec-types", "mosec-files", "mosec-shm-ring"]),
    ("mosec-jobs", &["mosec-types", "mosec-files", "mosec-wire"]),
    ("mosec-telemetry", &["mosec-types", "mosec-wire"]),
    (
        "mosec-dispatch",
        &["mosec-types", "mosec-wire", "mosec-shm-ring", "mosec-telemetry"],
    ),
    (
        "mosec-gateway",
        &[
            "mosec-types",
            "mosec-files",
            "mosec-commit",
            "mosec-wire",
            "mosec-dispatch",
            "mosec-jobs",
            "mosec-telemetry",
        ],
    ),
    (
        "mosec-node-agent",
        &[
            "mosec-types",
            "mosec-files",
            "mosec-commit",
            "mosec-bundle",
            "mosec-wire",
            "mosec-shm-ring",
            "mosec-dispatch",
            "mosec-telemetry",
        ],
    ),
    (
        "mosec-control-plane",
        &[
            "mosec-types",
            "mosec-files",
            "mosec-commit",
            "mosec-bundle",
            "mosec-wire",
            "mosec-telemetry",
        ],
    ),
    (
        "mosectl",
        &[
            "mosec-types",
            "mosec-files",
            "mosec-commit",
            "mosec-bundle",
            "mosec-wire",
            "mosec-dispatch",
            "mosec-jobs",
            "mosec-telemetry",
            "mosec-gateway",
            "mosec-node-agent",
            "mosec-control-plane",
        ],
    ),
    (
        "mosec-python",
        &[
            "mosec-types",
            "mosec-files",
            "mosec-commit",
            "mosec-bundle",
            "mosec-wire",
            "mosec-shm-ring",
            "mosec-dispatch",
            "mosec-telemetry",
            "mosec-gateway",
            "mosec-node-agent",
            "mosec-control-plane",
            "mosectl",
        ],
    ),
    ("mosec-tests", &["mosec-wire"]),
    ("bench-axum", &[]),
];

#[test]
fn crates_have_only_allowed_dependencies() -> anyhow::Result<()> {
    let metadata = cargo_metadata()?;
    let mut dependencies_of: BTreeMap<String, BTreeSet<String>> = BTreeMap::new();
    for package in rows(&metadata["packages"]) {
        let dependencies = rows(&package["dependencies"]).filter(|dependency| dependency["kind"] != "dev");
        dependencies_of.insert(
            text(&package["name"]),
            dependencies.map(|dependency| text(&dependency["name"])).collect(),
        );
    }
    let crates: BTreeSet<_> = dependencies_of.keys().cloned().collect();
    let expected: BTreeMap<_, _> = ALLOWED_DEPENDENCIES.into_iter().collect();
    assert!(
        crates.iter().map(String::as_str).eq(expected.keys().copied()),
        "every crate must be listed in ALLOWED_DEPENDENCIES: {crates:?}"
    );
    for (name, dependencies) in &dependencies_of {
        let allowed: BTreeSet<_> = expected[name.as_str()]
            .iter()
            .map(|&name| name.to_owned())
            .collect();
        let forbidden: Vec<_> = dependencies
            .intersection(&crates)
            .filter(|name| !allowed.contains(*name))
            .collect();
        assert!(
            forbidden.is_empty(),
            "{name} depends on {forbidden:?}, which ALLOWED_DEPENDENCIES does not list"
        );
    }
    Ok(())
}
