//! Parses pipeline manifests from YAML into a [`PipelineSpec`](mosec_types::PipelineSpec). `docs/reference/manifest.md` describes every key.
//!
//! Parsing has no side effects. It collects all mistakes with their lines and columns. Callers check later whether the
//! Python classes exist, and report missing ones with [`Manifest::key_errors`], which adds the lines and columns.

pub mod conda_file;
mod draft;
mod hints;
mod keys;
mod manifest;
mod old_names;
pub mod other_yaml;
mod problem;
mod read;
mod schema;
pub mod settings;
pub mod stage;
mod timeout;
pub mod values;
mod warnings;
pub mod write;
mod yaml;

pub use self::hints::guesses::remedy_in_script;
pub use self::hints::nearest::nearest_word;
pub use self::keys::json_schema;
pub use self::manifest::Manifest;
pub use self::problem::ManifestError;
pub use self::yaml::with_plain_blanks;

#[cfg(test)]
mod tests;
