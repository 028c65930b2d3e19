//! The common parts of the commands of `mosectl`: errors with exit codes, options, and output for terminals and as JSON.

pub mod failure;
pub mod format;
pub mod old_names;
pub mod options;
pub mod terminal;
