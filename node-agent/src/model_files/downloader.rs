//! Runs the Python program in `node-agent/python/mosec_downloader`.
//!
//! Pipelines share its results, so it must get no code and no variable from them except the token.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt as _;
use std::path::Path;
use std::time::Duration;

use mosec_types::spec::ModelFiles;
use mosec_types::{ReplicaId, StageSpec};
use serde::{Deserialize, Serialize};

use crate::code::embedded::{add_program, modules};
use crate::code::program::run_and_observe;
use crate::host::inherited_env::InheritedEnv;
use crate::secrets::{Mask, StageSecrets};

const MODULES: [(&str, &str); 9] = modules!("mosec_downloader": "errors", "credentials", "proxies", "connections", "hub", "listing", "transfer", "snapshot", "main");
const TOKEN_VARIABLE: &str = "HF_TOKEN";
/// The earlier name, which the library still reads.
const OLD_TOKEN_VARIABLE: &str = "HUGGING_FACE_HUB_TOKEN";
/// Enough for a terabyte at 100 Mbit/s. The program detects stalled connections, and the next run continues its files.
const TIMEOUT: Duration = Duration::from_secs(24 * 3600);

/// The token of a stage for the hub. If it has none, that of this process applies.
#[derive(Default)]
pub(crate) struct Token(Option<Vec<u8>>);

impl Token {
    pub(crate) fn of(stage: &StageSpec, replica: ReplicaId, secrets: &StageSecrets) -> Self {
        let plain = |name: &str| Some(stage.env_of(replica)?.get(name)?.as_bytes());
        let values =
            [TOKEN_VARIABLE, OLD_TOKEN_VARIABLE].map(|name| secrets.value(name).or_else(|| plain(name)));
        let values = values.into_iter().flatten().chain(secrets.value("HF_TOKEN_PATH"));
        // An empty value counts only if there is no other one.
        Self(values.min_by_key(|value| value.is_empty()).map(Vec::from))
    }
}

pub(super) struct Downloader {
    pub(super) python: String,
    pub(super) env: InheritedEnv,
    /// Whether the token of `hf auth login` is the default.
    pub(super) uses_login: bool,
}

#[derive(Serialize)]
struct Request<'a> {
    model: &'a ModelFiles,
    target: Option<[&'a Path; 2]>,
    headroom: u64,
    uses_login: bool,
}

/// A line of the program's output.
#[derive(Deserialize)]
#[serde(rename_all = "snake_case")]
enum Message {
    Progress(String),
    Done(Pinned),
    Failed(Failure),
}

/// The commit of a repository.
#[derive(Debug, Deserialize)]
pub struct Pinned {
    pub commit: String,
    /// Messages about patterns that miss files of this commit.
    pub warnings: Vec<String>,
    /// A mistake in the patterns with which no replica can start. Only [`find_commit`] sets it.
    pub selection_error: Option<String>,
}

#[derive(Deserialize)]
pub(super) struct Failure {
    pub(super) problem: String,
    /// Set if the disk is too full.
    pub(super) missing_bytes: Option<u64>,
}

impl From<String> for Failure {
    fn from(problem: String) -> Self {
        let missing_bytes = None;
        Self {
            problem,
            missing_bytes,
        }
    }
}

/// Asks the hub for the commit of a model's revision, with the variables and the token of this process.
/// If the model has a commit, only checks its patterns.
///
/// # Errors
///
/// Returns a message if `python` does not run, or if the hub does not provide the revision.
pub async fn find_commit(python: &str, model: &ModelFiles) -> Result<Pinned, String> {
    let downloader = Downloader {
        python: python.into(),
        env: InheritedEnv::All,
        uses_login: true,
    };
    let result = downloader.run(model, None, 0, &Token::default(), drop).await;
    result.map_err(|failure| failure.problem)
}

impl Downloader {
    /// Returns the commit. `target`: the directories of the repository and of the blobs. Without it, downloads nothing.
    /// `headroom`: bytes that a download must leave free.
    pub(super) async fn run(
        &self,
        model: &ModelFiles,
        target: Option<[&Path; 2]>,
        headroom: u64,
        token: &Token,
        on_progress: impl Fn(String),
    ) -> Result<Pinned, Failure> {
        let mut command = self.env.worker(&self.python);
        // With these flags, Python imports only its standard library, and writes file names as UTF-8.
        command.args(["-I", "-S", "-Xutf8"]);
        let uses_login = self.uses_login;
        add_program(
            &mut command,
            &MODULES,
            &Request {
                model,
                target,
                headroom,
                uses_login,
            },
        )?;
        let token = token.0.as_deref();
        if let Some(token) = token {
            command.env(TOKEN_VARIABLE, OsStr::from_bytes(token));
            command
                .env_remove(OLD_TOKEN_VARIABLE)
                .env_remove("HF_OIDC_RESOURCE");
        } else if let Some(token) = std::env::var_os(OLD_TOKEN_VARIABLE) {
            command.env(OLD_TOKEN_VARIABLE, token);
        }
        let mask = Mask::new(token);
        let observe = |output: &[u8]| {
            if let Some(Message::Progress(line)) = last_message(output) {
                on_progress(mask.text(line));
            }
        };
        let result = run_and_observe(&mut command, TIMEOUT, &mask, observe).await?;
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
