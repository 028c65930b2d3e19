//! Options that several commands have.

pub(crate) mod stdio;
pub(crate) mod watch;
