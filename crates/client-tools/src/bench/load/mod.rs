//! Sends requests and reads their responses.

pub(super) mod check;
pub(super) mod exchange;
pub(super) mod level;
mod stream;
