//! Tests of pools and links. They use real rings, but no worker processes: the tests read and write the rings themselves.

mod calls;
mod cancellations;
mod connections;
mod failures;
mod harness;
mod later_stages;
mod metrics;
mod parts;
mod pool;
mod server;
mod sharing;
mod simulation;
mod stream;
mod turns;
mod upstream;

pub(crate) use harness::{TestNode, key, node_entry, spec_with_routes, within};
