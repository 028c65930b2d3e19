//! Pure decisions, which receive the time as an argument. Dispatchers and the pools of agents carry them out.

pub mod affinity;
pub mod batch;
pub mod concurrency;
pub mod credit;
pub mod cutoff;
pub mod key_balance;
pub(crate) mod load;
pub mod parts;
pub mod places;
pub mod queue;
pub mod retry;
pub mod sharing;
pub(crate) mod targets;
