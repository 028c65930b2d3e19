//! The file of `deploy` and `plan`.

use std::path::{Path, PathBuf};

#[derive(Debug, clap::Args)]
#[group(required = true, multiple = false)]
pub struct PipelineFile {
    /// MOSEC script (server.py), manifest (pipeline.yaml), or a directory that contains one of them.
    #[arg(value_name = "FILE")]
    path: Option<PathBuf>,
    /// Same as the argument FILE.
    #[arg(short, long)]
    file: Option<PathBuf>,
}

impl PipelineFile {
    pub fn path(&self) -> &Path {
        self.path
            .as_deref()
            .or(self.file.as_deref())
            .expect("the parser requires one of them")
    }
}
