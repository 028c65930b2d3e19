//! One module for each command, with its arguments and implementation.

pub(crate) mod backup;
pub(crate) mod completions;
pub(crate) mod man;
pub(crate) mod restore;
pub(crate) mod up;
