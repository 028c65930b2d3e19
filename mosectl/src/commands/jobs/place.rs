//! Finds the cluster or the store that a command concerns.

use std::collections::BTreeSet;
use std::env;
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, anyhow};
use mosec_cli::failure::{Exit, Failure, Result};
use mosec_cli::terminal;
use mosec_jobs::{Location, Store};
use ring::digest::{SHA256, digest};

use crate::connect::{Cluster, Connection, connect_for_write};
use crate::fetch::jobs::Source;

#[derive(Debug, clap::Args)]
pub(super) struct Place {
    /// Use the default store of this script instead of a cluster.
    #[arg(long, value_name = "FILE", conflicts_with = "job_store")]
    script: Option<PathBuf>,
    /// Use this store instead of a cluster. Without --script and --identity, MOSEC_JOB_STORE can also name it.
    // A string, because clap would print an invalid value with its password.
    #[arg(long, value_name = "PATH|URL")]
    job_store: Option<String>,
    #[command(flatten)]
    connection: Connection,
}

pub(super) enum Opened {
    Cluster(Box<Cluster>),
    Store(Store),
}

impl Opened {
    pub(super) fn source(&self) -> Source<'_> {
        match self {
            Self::Cluster(cluster) => Source::Cluster(cluster),
            Self::Store(store) => Source::Store(store),
        }
    }
}

impl Place {
    pub(super) async fn open(&self) -> Result<Opened> {
        let Some(location) = self.location()? else {
            return match connect_for_write(&self.connection) {
                Err(failure) if failure.is_unreachable() => {
                    let error = anyhow!("no control plane is known, and no job store is named");
                    let hint = "for a script, add --script server.py or --job-store; for a cluster, run `mosectl login`";
                    Err(Failure::new(Exit::Unreachable, error).hint(hint))
                }
                cluster => Ok(Opened::Cluster(Box::new(cluster?))),
            };
        };
        let store = Store::attach(location.clone())
            .await
            .with_context(|| format!("cannot open {location}"))?;
        store
            .map(Opened::Store)
            .ok_or_else(|| no_store(format!("there is no job store at {location}")))
    }

    fn location(&self) -> Result<Option<Location>> {
        let parse = |text: &str| text.parse::<Location>().map_err(Failure::usage);
        let exported = env::var("MOSEC_JOB_STORE").unwrap_or_default();
        match (&self.script, &self.job_store) {
            (Some(script), _) => Ok(Some(default_store(script)?.into())),
            (_, Some(text)) => parse(text).map(Some),
            _ if exported.trim().is_empty() || self.connection.is_given() => Ok(None),
            _ => {
                let location = parse(&exported)?;
                terminal::print_to_stderr(&format!("using the store {location} of MOSEC_JOB_STORE\n"));
                Ok(Some(location))
            }
        }
    }
}

/// Finds the file that `mosec/_service/job_store.py` has chosen. Its name has a hash of the script's path.
fn default_store(script: &Path) -> Result<PathBuf> {
    let state = env::var_os("XDG_STATE_HOME")
        .map(PathBuf::from)
        .filter(|path| path.is_absolute());
    let directory = state
        .unwrap_or_else(|| env::home_dir().unwrap_or_default().join(".local/state"))
        .join("mosec/jobs");
    let files = Vec::from_iter(
        directory
            .read_dir()
            .into_iter()
            .flatten()
            .flatten()
            .map(|entry| entry.path()),
    );
    for path in [std::path::absolute(script), script.canonicalize()]
        .into_iter()
        .flatten()
    {
        let hash = format!(
            "-{}-",
            hex::encode(&digest(&SHA256, path.as_os_str().as_bytes()).as_ref()[..6])
        );
        let is_own = |file: &&PathBuf| {
            file.extension().is_some_and(|it| it == "db") && file.to_string_lossy().contains(&hash)
        };
        let mut found = BTreeSet::from_iter(
            files
                .iter()
                .filter(is_own)
                .filter_map(|file| file.canonicalize().ok()),
        );
        if found.len() > 1 {
            let flags = String::from_iter(
                found
                    .iter()
                    .map(|file| format!("\n  --job-store {}", file.display())),
            );
            return Err(Failure::usage(format!(
                "{} has a store for each port and copy: choose one{flags}",
                script.display()
            )));
        }
        if let Some(file) = found.pop_first() {
            return Ok(file);
        }
    }
    Err(no_store(format!(
        "{} has no job store in {}",
        script.display(),
        directory.display()
    )))
}

fn no_store(message: String) -> Failure {
    Failure::from(anyhow!(message))
        .hint("give --job-store the value in the server's log line `job store is open`")
}
