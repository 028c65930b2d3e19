//! Looks for Python on this host.

/// Returns whether an interpreter can inspect a service. That of an engine may be too old, or lack the package.
pub(super) fn has_mosec(python: &str) -> bool {
    let result = std::process::Command::new(python)
        .args(["-Pc", "import mosec.inspect"])
        .output();
    result.is_ok_and(|result| result.status.success())
}

/// Returns whether this host has an interpreter.
pub(super) fn is_installed(python: &str) -> bool {
    // `join` keeps an absolute path.
    let dirs = std::env::var_os("PATH").unwrap_or_default();
    std::env::split_paths(&dirs).any(|dir| dir.join(python).is_file())
}
