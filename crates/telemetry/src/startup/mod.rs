//! Prepares a process: its arguments, runtime, signals, file permissions and limit of open files.

pub(crate) mod command;
pub(crate) mod old_names;
pub(crate) mod open_files;
pub(crate) mod signals;
pub(crate) mod umask;
