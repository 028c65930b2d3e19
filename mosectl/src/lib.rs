//! The `mosectl` command line, which can also run a whole cluster in one process.
//!
//! Each module uses only those below it:
//!
//! | Module | Job |
//! |---|---|
//! | [`cli`] | Parses the arguments, runs a command, and returns its exit code |
//! | `commands` | One module for each command |
//! | `console` | Serves the page of `mosectl console` and its API |
//! | `fetch` | Fetches the reports that both a command and the console show |
//! | `batch` | Runs a file or directory as batches or jobs for `mosectl batch` |
//! | `bench` | The load test of `mosectl bench` |
//! | `deploy` | Turns a script or manifest into a revision, and follows its rollout |
//! | `options` | Options of several commands, such as `--output` and `--watch` |
//! | `connect` | Finds the control plane |
//! | `local` | The cluster of `mosectl up` |
//! | `report` | Formats the responses of the control plane, without side effects |
//! | `advice` | Names the stage that limits a pipeline, and the setting that helps, without side effects |
//! | `manifest` | Parses and writes manifests, and reads the settings of scripts, without side effects |
//! | `failure` | Errors of commands, and their exit codes |
//! | `terminal`, `nearest`, `usage`, `old_names` | Output, suggestions for wrong words and commands, and names of earlier releases |

mod advice;
mod batch;
mod bench;
pub mod cli;
mod commands;
mod connect;
mod console;
mod deploy;
mod failure;
mod fetch;
mod local;
mod manifest;
mod nearest;
mod old_names;
mod options;
mod report;
#[cfg(test)]
#[path = "../../tests/skips/skip.rs"]
mod skip;
mod terminal;
mod usage;

pub use self::manifest::settings::read_settings;
