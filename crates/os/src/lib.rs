//! Code that differs between Linux and macOS (ADR 93).
//!
//! The *portable* code uses only what both systems have, so that tests on Linux can run it.
#![allow(unsafe_code)]
#![deny(unsafe_op_in_unsafe_fn)]

pub mod clock;
pub mod doorbell;
pub mod host;
pub mod listeners;
pub mod memory;
pub mod network;
pub mod port;
mod portable;
pub mod socket;

pub use portable::{PORTABLE_VARIABLE, is_portable};
pub use socket::{MAX_SOCKET_PATH_BYTES, NO_SIGNAL, imitate_small_buffer, open_without_links};
