//! Fetches the reports that both a command and the console show.

pub(crate) mod describe;
pub(crate) mod jobs;
pub(crate) mod logs;
pub(crate) mod whoami;
