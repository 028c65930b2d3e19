//! Sends requests and reads their responses.

pub(super) mod check;
mod exchange;
pub(super) mod level;
mod stream;
