//! Finds out which image a name stands for, without pulling it (ADR 107).

use std::time::Duration;

use mosec_types::SecretName;
use mosec_types::spec::{CONTAINER_RUNTIMES, DEFAULT_REGISTRY, ImageName};
use serde::Deserialize;
use serde_json::json;
use tokio::process::Command;

use crate::code::embedded::{add_program, modules};
use crate::code::program::run_program;
use crate::secrets::own_variable;

const MODULES: [(&str, &str); 10] = modules!("mosec_downloader":
    "errors", "retries", "source", "credentials", "proxies", "connections", "web", "registry_login", "registry_client",
    "registry"
);
/// The program has shorter limits for each request and each credential helper.
const REGISTRY_TIMEOUT: Duration = Duration::from_secs(300);
/// The command of a runtime never ends if its daemon hangs.
const RUNTIME_TIMEOUT: Duration = Duration::from_secs(20);

/// The current content of a tag.
#[derive(Debug, Deserialize)]
pub struct Found {
    /// If the tag has images for several platforms, this is the digest of their index.
    pub digest: String,
    /// The variable, file or program with the login that the registry has needed.
    pub login: Option<String>,
}

/// The reason why a registry has provided no digest.
#[derive(Debug, Deserialize)]
pub struct NotFound {
    pub problem: String,
    /// Whether the registry lacks the image, or hides it from this login. Many do not tell these cases apart.
    pub is_refused: bool,
}

/// The output of the program.
#[derive(Deserialize)]
#[serde(rename_all = "snake_case")]
enum Message {
    Done(Found),
    Failed(NotFound),
}

/// Asks the registry for the digest of a tag. If it needs a login, uses the variable of `secret`, or else the logins of
/// Docker and Podman on this host.
///
/// # Errors
///
/// The outer error means that `python` does not run, so the registry has not been asked.
pub async fn find_digest(
    python: &str,
    name: &ImageName<'_>,
    secret: Option<&SecretName>,
) -> Result<Result<Found, NotFound>, String> {
    let request = json!({
        "registry": name.registry.unwrap_or(DEFAULT_REGISTRY),
        "path": name.path,
        "tag": name.tag.unwrap_or("latest"),
        "variable": secret.map(own_variable),
    });
    let mut command = Command::new(python);
    // With these flags, Python imports only its standard library.
    command.args(["-I", "-S", "-Xutf8"]);
    add_program(&mut command, &MODULES, &request)?;
    let result = run_program(&mut command, REGISTRY_TIMEOUT).await?;
    match serde_json::from_str(&result.stdout) {
        Ok(Message::Done(found)) => Ok(Ok(found)),
        Ok(Message::Failed(reason)) => Ok(Err(reason)),
        Err(_) => Err(format!(
            "{python} returned no result ({}): {}",
            result.status,
            result.stderr.trim()
        )),
    }
}

/// An image that Docker or Podman has on this host.
pub struct LocalImage {
    pub id: String,
    /// Whether it has certainly never been in a registry.
    pub is_only_local: bool,
}

pub async fn find_local_image(name: &str) -> Option<LocalImage> {
    for runtime in CONTAINER_RUNTIMES {
        let mut command = Command::new(runtime);
        command.args([
            "image",
            "inspect",
            "--format",
            "{{.Id}} {{.RepoDigests}}",
            "--",
            name,
        ]);
        let Ok(result) = run_program(&mut command, RUNTIME_TIMEOUT).await else {
            continue;
        };
        let (id, digests) = result.stdout.trim().split_once(' ').unwrap_or_default();
        // Podman omits the algorithm, and lists the images that it has built below `localhost`.
        let hash = id.trim_start_matches("sha256:");
        let mut digests = digests.trim_matches(['[', ']']).split_whitespace();
        if result.status.success() && hash.len() == 64 && hash.bytes().all(|it| it.is_ascii_hexdigit()) {
            return Some(LocalImage {
                id: format!("sha256:{hash}"),
                is_only_local: digests.all(|digest| digest.starts_with("localhost/")),
            });
        }
    }
    None
}
