//! Names of earlier releases. They keep working, but help and documentation do not show them.

/// Old and current keys of manifests. An old key is accepted in each map that has the current one.
pub(crate) const MANIFEST_KEYS: &[(&str, &str)] = &[("labels", "node_selector"), ("bounds", "thresholds")];
