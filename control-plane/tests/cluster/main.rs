//! Tests of complete control planes. Except in `processes` and `power_loss`, all members run in the test process and
//! communicate over loopback.
#![expect(
    unreachable_pub,
    reason = "items of a test are never reachable; `pub` marks those shared between files"
)]
#![expect(clippy::unwrap_used, reason = "a panic is how a test fails")]

mod agents;
mod availability;
mod backup;
mod bundles;
mod describe;
mod formats;
mod harness;
mod health;
mod history;
mod joining;
mod logs;
mod members;
mod metrics;
mod power_loss;
mod processes;
mod reach;
mod secrets;
mod security;
#[path = "../../../tests/support/skips/skip.rs"]
mod skip;
mod slow_network;
mod weights;
