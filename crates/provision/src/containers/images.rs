//! Provides the image of a stage, and removes those that this agent has pulled when no revision needs them.

use std::collections::BTreeMap;

use anyhow::{Context as _, bail, ensure};
use mosec_types::spec::{IMAGE_SECRET, ImageSpec};
use mosec_types::{PipelineName, Revision, Topology};
use serde::Deserialize;
use serde::de::IgnoredAny;
use tokio::process::Command;
use tokio::sync::watch;

use super::pull::{check_login, prove_access, pull};
use super::records::save;
use super::runtime::{unless_missing, use_settings};
use super::{Containers, Runtime};
use crate::secrets::StageSecrets;

/// A directory that does not exist, so that it has no settings.
const NO_SETTINGS: &str = "/nonexistent";

/// An image that the runtime has.
#[derive(Debug, Clone)]
pub struct Image {
    pub(super) reference: String,
    /// The port inside its containers.
    pub port: u16,
    /// A fault that only a node without the image would notice.
    pub warning: Option<String>,
    /// The daemon that has the image. `None` for Podman.
    pub(super) daemon_address: Option<String>,
}

impl Image {
    /// Sets the variables for the client that runs the image. Docker would copy the proxies of its settings, with their
    /// passwords, to the container.
    pub fn configure_client(&self, command: &mut Command) {
        if let Some(address) = &self.daemon_address {
            use_settings(command, NO_SETTINGS.as_ref(), Some(address));
        }
    }
}

/// Output of `image inspect`.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Inspected {
    #[serde(default)]
    architecture: String,
    config: Option<InspectedConfig>,
    repo_tags: Option<Vec<String>>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct InspectedConfig {
    /// Has keys such as `80/tcp`.
    exposed_ports: Option<BTreeMap<String, IgnoredAny>>,
    env: Option<Vec<String>>,
}

impl Containers {
    /// Pulls an image unless the runtime has it. `progress` receives descriptions of the download.
    pub async fn provide(
        &self,
        image: &ImageSpec,
        (pipeline, revision): (&PipelineName, Revision),
        secrets: &StageSecrets,
        progress: &watch::Sender<String>,
    ) -> anyhow::Result<Image> {
        let (reference, name) = (image.reference(), &image.name);
        let inspect = || self.runtime.inspect::<Inspected>("image", &reference);
        let mut found = inspect().await?;
        // Otherwise, a pipeline could run the private image of another by naming its digest.
        let needs_proof = self.is_isolated && !self.records.lock().is_used_by(&reference, pipeline);
        if found.is_none() || needs_proof {
            ensure!(
                image.local_id.is_empty(),
                "the image {name} exists only on the host that has built it, and only nodes without isolation can run it \
                 there: push it to a registry"
            );
            if found.is_none() && image.is_pinned() {
                // The pull may still finish if the agent stops.
                self.records.lock().record_pull(&reference);
                save(&self.records).await?;
            }
            if found.is_some() && self.runtime == Runtime::Docker {
                prove_access(&self.python, image, secrets).await?;
            } else {
                pull(self.runtime, image, secrets, self.is_isolated, progress).await?;
            }
            found = inspect().await?;
        }
        let found = found.with_context(|| format!("the image {name} was removed after its download"))?;
        self.records.lock().record_use(&reference, pipeline, revision);
        save(&self.records).await?;
        check_processor(name, &found.architecture)?;
        let config = found.config.unwrap_or_default();
        if self.runtime == Runtime::Podman {
            check_variables(name, &config.env.unwrap_or_default())?;
        }
        let exposed = config.exposed_ports.unwrap_or_default();
        let login_error = check_login(secrets.value(IMAGE_SECRET)).err();
        Ok(Image {
            warning: login_error.map(|error| format!("cannot pull its image on another node: {error}")),
            port: choose_port(image, exposed.keys().map(String::as_str))?,
            daemon_address: self.runtime.daemon_address().await,
            reference,
        })
    }

    pub(super) async fn remove_unused_images(&self, topology: &Topology) {
        let mut unused = self.records.lock().unused(topology);
        unused.retain(|(reference, _)| !self.state.borrow().active.values().any(|it| it == reference));
        for (reference, is_pulled) in unused {
            if is_pulled && let Err(error) = self.remove_image(&reference).await {
                tracing::debug!(reference, %error, "cannot remove an image");
                continue;
            }
            self.records.lock().forget(&reference);
            // After a restart, a record that is left is removed again.
            let _ = save(&self.records).await;
        }
    }

    /// Leaves an image to which someone has given a tag, because some runtimes would remove that too.
    async fn remove_image(&self, reference: &str) -> anyhow::Result<()> {
        let found = self.runtime.inspect::<Inspected>("image", reference).await?;
        let tags = found.and_then(|it| it.repo_tags).unwrap_or_default();
        if tags.iter().all(|tag| tag.contains('@')) {
            // Without `--force`, this fails for an image that has a container.
            unless_missing(self.runtime.call(&["rmi", reference]).await)?;
        }
        Ok(())
    }
}

/// For an entry without a value, such as `*`, Podman before 5.8 copies variables of the agent to the container.
fn check_variables(name: &str, entries: &[String]) -> anyhow::Result<()> {
    match entries.iter().find(|entry| !entry.contains('=')) {
        Some(entry) => {
            bail!("expected NAME=VALUE in the variables of the image {name}, found {entry:?}: remove it")
        }
        None => Ok(()),
    }
}

/// Runtimes pull an image for another processor without an error. On macOS, they emulate it.
fn check_processor(name: &str, of_image: &str) -> anyhow::Result<()> {
    let of_host = match std::env::consts::ARCH {
        "x86_64" => "amd64",
        "aarch64" => "arm64",
        _ => return Ok(()),
    };
    ensure!(
        mosec_os::is_portable() || ["", of_host].contains(&of_image),
        "the image {name} is for the processor {of_image}, but this node has {of_host}: build it with --platform \
         linux/{of_host}"
    );
    Ok(())
}

fn choose_port<'a>(image: &ImageSpec, exposed: impl Iterator<Item = &'a str>) -> anyhow::Result<u16> {
    if let Some(port) = image.port {
        return Ok(port.try_into()?);
    }
    let tcp = exposed.filter_map(|entry| entry.trim_end_matches("/tcp").parse::<u16>().ok());
    let (ports, name) = (Vec::from_iter(tcp), &image.name);
    match ports[..] {
        [port] => Ok(port),
        [] => bail!("the image {name} exposes no port: set `port` to that of its HTTP server"),
        _ => bail!("the image {name} exposes the ports {ports:?}: set `port` to that of its HTTP server"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_port_is_never_guessed() {
        let choose = |port, exposed: &[&str]| {
            let image = ImageSpec {
                port,
                ..ImageSpec::new("app")
            };
            choose_port(&image, exposed.iter().copied()).map_err(|error| error.to_string())
        };
        assert_eq!(choose(None, &["80/tcp", "53/udp"]), Ok(80));
        assert_eq!(choose(Some(5000), &["80/tcp"]), Ok(5000));
        assert!(choose(None, &[]).unwrap_err().contains("exposes no port"));
        assert!(choose(None, &["80/tcp", "81"]).unwrap_err().contains("[80, 81]"));
    }
}
