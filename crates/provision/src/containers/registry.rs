//! Finds out which image a name stands for, without pulling it (ADR 107).

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt as _;
use std::time::Duration;

use mosec_types::SecretName;
use mosec_types::spec::{DEFAULT_REGISTRY, ImageName};
use serde::Deserialize;
use serde_json::json;
use tokio::process::Command;

use super::Runtime;
use crate::code::embedded::{add_program, modules};
use crate::code::program::run_program;
use crate::secrets::own_variable;

const MODULES: [(&str, &str); 10] = modules!("mosec_downloader":
    "errors", "retries", "source", "credentials", "proxies", "connections", "web", "registry_login", "registry_client",
    "registry"
);
/// The program has shorter limits for each request and each credential helper.
const REGISTRY_TIMEOUT: Duration = Duration::from_secs(300);
/// Passes the login of [`Logins::Only`] to the program. Its errors show this name.
const LOGIN_VARIABLE: &str = "image_secret";

/// The logins to try if a registry needs one.
#[derive(Clone, Copy)]
pub enum Logins<'a> {
    /// The variable of this secret, or else the logins of Docker and Podman.
    OfHost(Option<&'a SecretName>),
    /// This `USER:PASSWORD`, or none.
    Only(Option<&'a [u8]>),
}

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
    pub cause: Cause,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Cause {
    /// The registry has accepted a login, and shows no such image.
    Missing,
    /// It lacks the image, or hides it. Many registries respond in the same way in both cases.
    Refused,
    MalformedLogin,
    /// Usually, the connection has failed.
    Other,
}

/// The output of the program.
#[derive(Deserialize)]
#[serde(rename_all = "snake_case")]
enum Message {
    Done(Found),
    Failed(NotFound),
}

/// Asks the registry for the digest of a tag, or whether it has the digest in `name`.
///
/// # Errors
///
/// The outer error means that `python` does not run, so the registry has not been asked.
pub async fn find_digest(
    python: &str,
    name: &ImageName<'_>,
    logins: Logins<'_>,
) -> Result<Result<Found, NotFound>, String> {
    let mut command = Command::new(python);
    let variable = match logins {
        Logins::OfHost(secret) => secret.map(own_variable),
        Logins::Only(login) => login.map(|login| {
            command.env(LOGIN_VARIABLE, OsStr::from_bytes(login));
            LOGIN_VARIABLE.into()
        }),
    };
    let request = json!({
        "registry": name.registry.unwrap_or(DEFAULT_REGISTRY),
        "path": name.path,
        "tag": name.digest.or(name.tag).unwrap_or("latest"),
        "variable": variable,
        "reads_files": matches!(logins, Logins::OfHost(_)),
    });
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

/// An image that Docker or Podman has on this host. This is the output of `image inspect`.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct LocalImage {
    id: String,
    repo_digests: Option<Vec<String>>,
}

/// The source of a [`LocalImage`].
#[derive(Debug, PartialEq, Eq)]
pub enum Origin {
    ThisHost,
    Registry,
    /// The image store of containerd, which is the default since Docker 29, lists the ID as a digest for all images.
    Unknown,
}

impl LocalImage {
    pub async fn find(name: &str) -> Option<Self> {
        for runtime in Runtime::ALL {
            if let Ok(Some(image)) = runtime.inspect("image", name).await {
                return Some(image);
            }
        }
        None
    }

    pub fn id(&self) -> String {
        // Podman omits the algorithm.
        format!("sha256:{}", self.id.trim_start_matches("sha256:"))
    }

    pub fn origin(&self) -> Origin {
        let digests = self.repo_digests.as_deref().unwrap_or_default();
        // Podman lists the images that it has built below `localhost`.
        if digests.iter().all(|digest| digest.starts_with("localhost/")) {
            Origin::ThisHost
        } else if digests.iter().all(|digest| digest.ends_with(&self.id())) {
            Origin::Unknown
        } else {
            Origin::Registry
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_digest_shows_a_pull_only_if_it_is_not_the_id() {
        for (id, digests, expected) in [
            ("sha256:1", json!(null), Origin::ThisHost),
            ("sha256:1", json!([]), Origin::ThisHost),
            ("1", json!(["localhost/app@sha256:2"]), Origin::ThisHost),
            ("sha256:1", json!(["team/app@sha256:2"]), Origin::Registry),
            ("sha256:1", json!(["team/app@sha256:1"]), Origin::Unknown),
        ] {
            let image: LocalImage =
                serde_json::from_value(json!({"Id": id, "RepoDigests": digests})).unwrap();
            assert_eq!((image.id(), image.origin()), ("sha256:1".into(), expected));
        }
    }
}
