//! Files and batches, as in OpenAI's batch API.
//!
//! ```text
//! input file --validate--> parts --feed--> jobs --collect--> output file and error file
//! ```
//!
//! Only the lines that run next are jobs, so the cost of a line does not depend on the size of its batch. Each step is a
//! short transaction that advances a count in the row of the batch, if that count is still the one that it has read.
//! So any gateway may take any step, and may die between two of them.

mod batches;
mod body;
mod cleanup;
mod exceptions;
mod feed_policy;
mod files;
mod input;
mod output;
mod part;
mod pump;
mod retry;
mod routes;
#[cfg(test)]
mod tests;
mod upload;
mod validate;

pub(crate) use self::batches::Listed;
pub use self::batches::{BatchRequest, BulkBatch, Ending};
pub use self::body::StoredBody;
pub(crate) use self::exceptions::ERROR_BYTES;
pub use self::files::{File, Page};
pub use self::input::Problem;
pub use self::pump::Pump;
pub use self::routes::{BulkTarget, Routes};
pub use self::upload::Upload;
