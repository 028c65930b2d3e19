//! Simulates a control plane in virtual time and checks it for linearizability. Raft is real, but the network and
//! disks are simulated. The tests in `durability`, `failover` and `real_time` use real processes instead.
//!
//! Each seed produces one history. `SIM_SEED=7 cargo test -p mosec-control-plane --test sim replay --
//! --nocapture` shows the history of seed 7. `SIM_MEMBERS=5` uses five members. `tests/SUITES.md` has the
//! commands, results and limits of the long runs.
#![expect(
    unreachable_pub,
    reason = "tests have no public items; `pub` marks items that several files use"
)]
#![expect(clippy::unwrap_used, reason = "a panic is how a test fails")]

mod agent;
mod checker;
mod client;
mod directed;
mod disk;
mod durability;
mod failover;
mod faults;
mod fixtures;
mod member;
mod net;
mod ready;
mod real_time;
mod report;
mod run;
#[path = "../../../tests/support/skips/skip.rs"]
mod skip;
mod spec;
mod upgrade;
mod virtual_time;
