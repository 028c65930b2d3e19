//! Runs the Python program in `crates/provision/python/mosec_downloader`.
//!
//! Pipelines share its results, so it must get no code and nothing else from them except their [`Access`].

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt as _;
use std::path::Path;
use std::time::Duration;

use mosec_types::spec::{ModelFiles, ModelKind};
use mosec_types::{PipelineName, StageSpec};
use serde::{Deserialize, Serialize};

use super::access::{Access, OLD_TOKEN_VARIABLE, Permission, TOKEN_VARIABLE};
use crate::code::embedded::{add_program, modules};
use crate::code::program::run_and_observe;
use crate::inherited_env::InheritedEnv;

const MODULES: [(&str, &str); 17] = modules!("mosec_downloader":
    "errors", "retries", "source", "selection", "transfer", "snapshot", "credentials", "proxies", "connections", "web",
    "hub", "repository", "web_file", "etags", "s3_client", "s3_objects", "main"
);
/// Enough for a terabyte at 100 Mbit/s. The program detects stalled connections, and the next run continues its files.
const TIMEOUT: Duration = Duration::from_secs(24 * 3600);

pub(super) struct Downloader {
    pub(super) python: String,
    pub(super) env: InheritedEnv,
    /// Whether the token of `hf auth login` is the default.
    pub(super) uses_login: bool,
    /// Prefixes of the URLs that stages may read with the credentials of this process.
    pub(super) s3_credentials_for: Vec<String>,
}

#[derive(Serialize)]
struct Request<'a> {
    model: &'a ModelFiles,
    target: Option<[&'a Path; 2]>,
    headroom: u64,
    reads_all: bool,
    uses_login: bool,
    owner: Option<&'a PipelineName>,
    variables: &'a BTreeMap<&'static str, String>,
    permission: Permission,
}

/// A line of the program's output.
#[derive(Deserialize)]
#[serde(rename_all = "snake_case")]
enum Message {
    Progress(String),
    Done(Pinned),
    Failed(Failure),
}

/// The current content of an entry.
#[derive(Debug, Default, Deserialize)]
pub struct Pinned {
    /// The commit of a repository, or the digest of objects.
    pub pin: String,
    /// Messages about patterns that miss files.
    pub warnings: Vec<String>,
    /// A mistake in the patterns with which no replica can start. Only [`find_pin`] sets it.
    pub selection_error: Option<String>,
}

#[derive(Deserialize)]
pub(super) struct Failure {
    pub(super) problem: String,
    /// Set if the disk is too full.
    pub(super) missing_bytes: Option<u64>,
    /// Whether whole downloads have shown that the source has other content.
    #[serde(default)]
    pub(super) has_wrong_hash: bool,
}

impl From<String> for Failure {
    fn from(problem: String) -> Self {
        Self {
            problem,
            missing_bytes: None,
            has_wrong_hash: false,
        }
    }
}

/// Asks the hub or the store for the pin of an entry of `stage`, with the credentials of this process.
/// If a repository has a commit, only checks its patterns.
///
/// # Errors
///
/// Returns a message if `python` does not run, or if the server does not provide the files.
pub async fn find_pin(
    python: &str,
    pipeline: &PipelineName,
    stage: &StageSpec,
    model: &ModelFiles,
) -> Result<Pinned, String> {
    let access = Access::of_deployer(pipeline, stage);
    let result = Downloader::of_user(python)
        .run(model, None, 0, false, &access, drop)
        .await;
    result.map_err(|failure| failure.problem)
}

impl Downloader {
    /// Returns the downloader of a process that the author of the pipeline has started.
    pub(super) fn of_user(python: &str) -> Self {
        Self {
            python: python.into(),
            env: InheritedEnv::All,
            uses_login: true,
            s3_credentials_for: Vec::new(),
        }
    }

    /// Returns the pin. `target`: the directories of the entry and of the blobs. Without it, downloads nothing.
    /// `headroom`: bytes that a download must leave free. `reads_all`: whether to read the files that look intact.
    pub(super) async fn run(
        &self,
        model: &ModelFiles,
        target: Option<[&Path; 2]>,
        headroom: u64,
        reads_all: bool,
        access: &Access,
        on_progress: impl Fn(String),
    ) -> Result<Pinned, Failure> {
        let mut command = self.env.worker(&self.python);
        if model.kind() == ModelKind::S3 {
            // `permission` decides whether the credentials among them are used.
            command.envs(std::env::vars_os().filter(|(name, _)| name.as_bytes().starts_with(b"AWS_")));
        } else {
            // With these flags, Python imports only its standard library.
            command.args(["-I", "-S"]);
        }
        // For the names of files.
        command.arg("-Xutf8");
        let uses_login = self.uses_login;
        add_program(
            &mut command,
            &MODULES,
            &Request {
                model,
                target,
                headroom,
                reads_all,
                uses_login,
                owner: access.owner.as_ref(),
                variables: &access.variables,
                permission: match self.env {
                    InheritedEnv::All => Permission::Everything,
                    InheritedEnv::Listed(_) => Permission::for_url(&model.url, &self.s3_credentials_for),
                },
            },
        )?;
        if let Some(token) = &access.token {
            command.env(TOKEN_VARIABLE, OsStr::from_bytes(token));
            command
                .env_remove(OLD_TOKEN_VARIABLE)
                .env_remove("HF_OIDC_RESOURCE");
        } else if let Some(token) = std::env::var_os(OLD_TOKEN_VARIABLE) {
            command.env(OLD_TOKEN_VARIABLE, token);
        }
        let mask = &access.mask;
        let observe = |output: &[u8]| {
            if let Some(Message::Progress(line)) = last_message(output) {
                on_progress(mask.text(line));
            }
        };
        let result = run_and_observe(&mut command, TIMEOUT, mask, observe).await?;
        match last_message(result.stdout.as_bytes()) {
            Some(Message::Done(pinned)) => Ok(pinned),
            Some(Message::Failed(failure)) => Err(Failure {
                problem: mask.text(failure.problem),
                ..failure
            }),
            _ => Err(format!(
                "{}, which must be Python 3.11 or later, returned no result ({}): {}",
                self.python,
                result.status,
                result.stderr.trim()
            )
            .into()),
        }
    }
}

/// Parses the last complete line.
fn last_message(output: &[u8]) -> Option<Message> {
    serde_json::from_slice(output.rsplit(|byte| *byte == b'\n').nth(1)?).ok()
}
