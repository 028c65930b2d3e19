//! Errors of finding, reading and listing model files.

use std::io;
use std::path::{Path, PathBuf};

/// Error for model files that cannot be deployed from a path.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum WeightsError {
    #[error("cannot read {}", path.display())]
    Io { path: PathBuf, source: io::Error },
    /// `problem` continues a sentence that begins with the path.
    #[error("{path:?} {problem}")]
    File { path: PathBuf, problem: &'static str },
    #[error(transparent)]
    Pattern(#[from] globset::Error),
    #[error("`include` lists {0:?}, which does not exist: write it relative to `path`")]
    NoMatch(String),
    #[error(
        "expected at most {limit} in the paths of a pipeline, found {found}: select fewer files with `include`, or copy \
         them to an object store and write {{url: \"s3://BUCKET/PREFIX/\"}}"
    )]
    TooLarge { limit: String, found: String },
    /// Has no details, because they could quote the content of a bundle.
    #[error("the list of files is not valid: deploy the path with `mosectl`")]
    InvalidList,
}

impl WeightsError {
    pub(super) fn io(path: &Path) -> impl Fn(io::Error) -> Self + Copy {
        move |source| Self::Io {
            path: path.to_owned(),
            source,
        }
    }

    pub(super) fn file(path: &Path, problem: &'static str) -> Self {
        Self::File {
            path: path.to_owned(),
            problem,
        }
    }
}
