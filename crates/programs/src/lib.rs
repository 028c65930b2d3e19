//! The program `mosectl`. It adds the commands that need the code of daemons to those of the crate [`mosectl`].
//!
//! | Module | Job |
//! |---|---|
//! | [`cli`] | Parses the arguments, runs a command, and returns its exit code |
//! | `commands` | `up`, `backup` and `restore`, and the commands that describe all others |
//! | `local` | The cluster of `mosectl up` |
//! | `backup_report` | Formats the contents of a backup |
//! | `old_names` | Flags and commands of earlier releases |

mod backup_report;
pub mod cli;
mod commands;
mod local;
mod old_names;
#[cfg(test)]
#[path = "../../../tests/support/skips/skip.rs"]
mod skip;
