//! What all commands of `mosectl` share: errors with exit codes, common options, and output for terminals and as JSON.

pub mod failure;
pub mod format;
pub mod old_names;
pub mod options;
pub mod terminal;
