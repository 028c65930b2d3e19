//! Pulls an image with the credentials of its stage, and reports the progress.

use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context as _, anyhow, ensure};
use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use mosec_types::spec::{DEFAULT_REGISTRY, IMAGE_SECRET, ImageName, ImageSpec};
use serde_json::json;
use tokio::io::{AsyncBufReadExt as _, BufReader};
use tokio::process::Command;
use tokio::sync::watch;

use super::Runtime;
use super::registry::{Cause, Logins, find_digest};
use super::runtime::{SETTINGS_FILE, use_settings};
use crate::secrets::StageSecrets;

/// Docker stores the login for its default registry under this host.
const HUB_LOGIN_HOST: &str = "index.docker.io";
/// Longest time without output. Runtimes print nothing during the transfer of a layer, which can have many gigabytes.
const SILENCE_LIMIT: Duration = Duration::from_secs(2 * 60 * 60);

/// Without `image_secret`, the runtime uses the login of this node, unless the pipeline `is_isolated`.
pub(super) async fn pull(
    runtime: Runtime,
    image: &ImageSpec,
    secrets: &StageSecrets,
    is_isolated: bool,
    progress: &watch::Sender<String>,
) -> anyhow::Result<()> {
    let name = ImageName::parse(&image.name).map_err(anyhow::Error::msg)?;
    let registry = name.registry.unwrap_or(DEFAULT_REGISTRY);
    let reference = match image.is_pinned() {
        true => image.reference(),
        false => format!("{registry}/{}:{}", name.path, name.tag.unwrap_or("latest")),
    };
    let mut command = runtime.command();
    command.args(["pull", &reference]);

    let files = secrets.for_process()?;
    let login = secrets.value(IMAGE_SECRET);
    let _settings = if login.is_some() || is_isolated {
        // The directory of secrets is usually in memory, and the next agent removes it after a crash.
        let parent = files.dir().map_or_else(std::env::temp_dir, Path::to_owned);
        let dir = tempfile::tempdir_in(parent).context("cannot create a temporary directory")?;
        std::fs::write(
            dir.path().join(SETTINGS_FILE),
            config_with(runtime, registry, login)?,
        )?;
        use_settings(
            &mut command,
            dir.path(),
            runtime.daemon_address().await.as_deref(),
        );
        Some(dir)
    } else {
        None
    };

    let report = |layers: String| drop(progress.send_replace(format!("pulling {}{layers}", image.name)));
    report(String::new());
    let Err(error) = run(command, report).await else {
        return Ok(());
    };
    let reason = files.mask.text(error.to_string());
    let is_denied = ["denied", "auth"].iter().any(|word| reason.contains(word));
    Err(cannot_pull(image, &reason, is_denied, login))
}

/// Asks the registry whether it gives an image to a pipeline. Docker's `pull` does not ask for a digest that it has.
pub(super) async fn prove_access(
    python: &str,
    image: &ImageSpec,
    secrets: &StageSecrets,
) -> anyhow::Result<()> {
    let reference = image.reference();
    let name = ImageName::parse(&reference).map_err(anyhow::Error::msg)?;
    let login = secrets.value(IMAGE_SECRET);
    let found = find_digest(python, &name, Logins::Only(login)).await;
    match found.map_err(anyhow::Error::msg)? {
        Ok(_) => Ok(()),
        Err(reason) => Err(cannot_pull(
            image,
            &reason.problem,
            reason.cause != Cause::Other,
            login,
        )),
    }
}

fn cannot_pull(image: &ImageSpec, reason: &str, is_denied: bool, login: Option<&[u8]>) -> anyhow::Error {
    let hint = match (is_denied, login) {
        (false, _) => "",
        (true, None) => "; help: check the name, and set `image_secret` to a secret with USER:PASSWORD",
        (true, Some(_)) => "; help: check the name, and the value of `image_secret`",
    };
    anyhow!("cannot pull {}: {reason}{hint}", image.name)
}

pub(super) fn check_login(login: Option<&[u8]>) -> anyhow::Result<()> {
    ensure!(
        login.is_none_or(|login| login.contains(&b':')),
        "expected USER:PASSWORD in the secret that `image_secret` names, found no ':'"
    );
    Ok(())
}

/// Returns the file that `docker login` would write.
fn config_with(runtime: Runtime, registry: &str, login: Option<&[u8]>) -> anyhow::Result<String> {
    let key = match (runtime, registry) {
        (Runtime::Docker, DEFAULT_REGISTRY) => format!("https://{HUB_LOGIN_HOST}/v1/"),
        _ => registry.to_owned(),
    };
    check_login(login)?;
    let login = login.map(<[u8]>::trim_ascii);
    let nobody: &[u8] = match runtime {
        // Without an entry, it would ask the credential helper of the host.
        Runtime::Docker => b"",
        // After an empty entry, Podman 4.3 looks in other files. It takes a login without a user for an anonymous one.
        Runtime::Podman => b":none",
    };
    let auth = BASE64_STANDARD.encode(login.unwrap_or(nobody));
    Ok(json!({"auths": {key: {"auth": auth}}}).to_string())
}

/// Runs the command. Its error is its last line.
async fn run(mut command: Command, report: impl Fn(String)) -> anyhow::Result<()> {
    let (reader, writer) = std::io::pipe()?;
    let mut child = command
        .stdout(writer.try_clone()?)
        .stderr(Stdio::from(writer))
        .spawn()?;
    // It has copies of the writer.
    drop(command);
    let output = tokio::net::unix::pipe::Receiver::from_owned_fd(reader.into())?;
    let mut lines = BufReader::new(output).split(b'\n');
    let (mut layers, mut last_line) = (Layers::default(), String::new());
    loop {
        let line = tokio::time::timeout(SILENCE_LIMIT, lines.next_segment()).await;
        let Some(line) = line.context("the download makes no progress")?? else {
            break;
        };
        if !line.trim_ascii().is_empty() {
            last_line = String::from_utf8_lossy(line.trim_ascii()).into();
            layers.count(&last_line);
            report(layers.describe());
        }
    }
    ensure!(child.wait().await?.success(), last_line);
    Ok(())
}

/// The progress in the output of a runtime, which has no sizes without a terminal. Podman only prints the starts.
#[derive(Default)]
struct Layers {
    started: u32,
    complete: u32,
}

impl Layers {
    fn count(&mut self, line: &str) {
        self.started += u32::from(line.ends_with("Pulling fs layer") || line.starts_with("Copying blob"));
        self.complete += u32::from(line.ends_with("Pull complete"));
    }

    fn describe(&self) -> String {
        match (self.started, self.complete) {
            (0, _) => String::new(),
            (started, 0) => format!(": {started} layers"),
            (started, complete) => format!(": {complete} of {started} layers"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_login_is_only_for_the_registry_of_the_image() {
        let config =
            |login| config_with(Runtime::Docker, "example.com:5000", login).map_err(|it| it.to_string());
        let expected = r#"{"auths":{"example.com:5000":{"auth":"YTpi"}}}"#;
        assert_eq!(config(Some(b"a:b\r\n")).unwrap(), expected);
        assert!(!config(Some(b"token")).unwrap_err().contains("token"));
    }
}
