//! The grammars of times, sizes, numbers and choices, which manifests, flags, variables and Python share.
//!
//! Each error describes the expected form. The caller adds the place and the value.

mod choice;
mod number;
mod size;
#[cfg(test)]
mod tests;
mod time;

pub use choice::{parse_bool, parse_choice};
pub use number::{parse_number, parse_parts, parse_share};
pub use size::{parse_mebibytes, parse_size};
pub use time::{parse_duration, parse_exact_duration, parse_millis, parse_seconds, to_millis};
