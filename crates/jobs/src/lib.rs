//! Keeps jobs and bulk work in SQLite or PostgreSQL (ADR 73).
//!
//! From the top:
//!
//! - [`operate`] lists and changes the work of all owners.
//! - [`bulk`] has files and batches, whose lines become jobs.
//! - [`Store`] is the handle of one gateway. Two of its tasks write, and one renews its lease and cleans up.
//! - `tables`, `lines` and `counters` have the statements, which are the same for both databases.
//! - `sql` has connections, time limits and transactions. Only one transaction of all gateways writes at a time.
//!
//! Times are Unix milliseconds by the clock of the store.

pub mod bulk;
mod counters;
mod error;
mod exception;
mod hold;
mod job;
mod lines;
mod location;
pub mod operate;
mod sql;
mod store;
mod tables;
#[cfg(test)]
mod testing;

pub use self::error::{Error, Result};
pub use self::hold::{Claim, Hold};
pub(crate) use self::job::new_id;
pub use self::job::{
    EXPIRY, Idempotency, Job, JobOutcome, JobResponse, Message, NewJob, OtherRunners, Removed, Retry,
    RouteBacklog, Status, Submitted, Webhook,
};
pub use self::location::Location;
pub use self::store::{Store, StoreOptions};
