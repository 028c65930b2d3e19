//! The commands of `mosectl` that are clients of a cluster. `crates/programs` adds the others, and has the program.
//!
//! Each module uses only those below it:
//!
//! | Module | Job |
//! |---|---|
//! | [`cli`] | Lists the commands, and runs one |
//! | `commands` | One module for each command |
//! | [`console`] | Serves the page of `mosectl console` and its API |
//! | `fetch` | Fetches the reports that both a command and the console show |
//! | [`deploy`] | Turns a script or manifest into a revision, and follows its rollout |
//! | `watch` | The option `--watch` |
//! | [`connect`] | Finds the control plane |
//! | [`report`] | Formats the responses of the control plane, without side effects |
//! | [`usage`], [`old_names`] | Suggestions for wrong commands, and names of earlier releases |

pub mod cli;
mod commands;
pub mod connect;
pub mod console;
pub mod deploy;
mod fetch;
pub mod old_names;
pub mod report;
pub mod usage;
mod watch;
