//! Code that differs between Linux and macOS (ADR 93).
//!
//! The *portable* code uses only what both systems have, so that tests on Linux can run it.
#![allow(unsafe_code)]
#![deny(unsafe_op_in_unsafe_fn)]

pub mod clock;
pub mod doorbell;
pub mod host;
pub mod memory;
pub mod network;
pub mod port;
pub mod socket;

use std::sync::LazyLock;

pub use socket::{MAX_SOCKET_PATH_BYTES, NO_SIGNAL, imitate_small_buffer, open_without_links};

/// With the value `1`, a debug build for Linux runs the portable code. All processes of a node must agree on this.
pub const PORTABLE_VARIABLE: &str = "MOSEC_TEST_PORTABLE";

/// Returns whether this process runs the portable code. In optimized builds, this is a constant.
#[inline]
pub fn is_portable() -> bool {
    static IS_SET: LazyLock<bool> =
        LazyLock::new(|| std::env::var_os(PORTABLE_VARIABLE).is_some_and(|value| value == "1"));
    !cfg!(target_os = "linux") || (cfg!(debug_assertions) && *IS_SET)
}
