//! Provides what a replica needs before it starts. Agents use all of it, and `mosectl` checks deployments with it.
//!
//! - [`code`] provides the bundles and Python environments in which workers run.
//! - [`containers`] pulls images, and runs and removes the containers of engines.
//! - [`model_files`] downloads and verifies the models that stages list.
//! - [`secrets`] gives workers and installers their secrets, and masks them in all output.
//! - [`isolation`] keeps workers and installers away from the files of the agent and of other pipelines.
//! - [`inherited_env`] selects the variables of the agent that they get.

pub mod code;
pub mod containers;
#[cfg(test)]
mod fixtures;
pub mod inherited_env;
pub mod isolation;
pub mod model_files;
pub mod secrets;
