//! Decides whether this process runs the portable code.

use std::sync::LazyLock;

/// With the value `1`, a debug build for Linux runs the portable code. All processes of a node must agree on this.
pub const PORTABLE_VARIABLE: &str = "MOSEC_TEST_PORTABLE";

/// Returns whether this process runs the portable code. In optimized builds, this is a constant.
#[inline]
pub fn is_portable() -> bool {
    static IS_SET: LazyLock<bool> =
        LazyLock::new(|| std::env::var_os(PORTABLE_VARIABLE).is_some_and(|value| value == "1"));
    !cfg!(target_os = "linux") || (cfg!(debug_assertions) && *IS_SET)
}
