//! Counts responses and draws conclusions, without side effects.

mod bottleneck;
pub(super) mod level;
pub(super) mod outcome;
pub(super) mod plan;
pub(super) mod report;
#[cfg(test)]
mod tests;
pub(super) mod text;
pub(super) mod timing;
pub(super) mod words;
