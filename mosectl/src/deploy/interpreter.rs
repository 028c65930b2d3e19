//! Looks for Python on this host.

/// Returns whether this host has an interpreter.
pub(super) fn is_installed(python: &str) -> bool {
    // `join` keeps an absolute path.
    let dirs = std::env::var_os("PATH").unwrap_or_default();
    std::env::split_paths(&dirs).any(|dir| dir.join(python).is_file())
}
