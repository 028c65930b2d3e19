//! Gives replicas the values of their secrets, and keeps these values out of all output (ADR 45).
//!
//! - [`store`] gets the values of the stages on this node. They come from the control plane, or with `python server.py`
//!   from the [`environment`].
//! - [`saved`] keeps them on disk, encrypted, for starts without a control plane.
//! - [`stage`] passes them to a process, in variables or in [`files`].
//! - [`mask`] replaces all their [`forms`] in the output of this process.

mod environment;
mod files;
mod finder;
mod forms;
mod mask;
mod saved;
mod stage;
mod store;

pub use self::environment::{mask_of_this_worker, own_variable};
pub use self::files::{FilesRoot, runtime_dir};
pub use self::mask::Mask;
pub use self::saved::NodeKey;
pub use self::stage::{ProcessSecrets, SecretError, StageSecrets};
pub use self::store::{FetchSecrets, SecretStore};

#[cfg(test)]
mod tests;
