//! Builds the options of `docker run`. No text of a deployer becomes an option, or a variable of the runtime's client.

use std::collections::BTreeMap;
use std::fs::{Permissions, set_permissions};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, bail};
use mosec_types::StageSpec;
use mosec_types::resources::WHOLE_CPU;
use serde::Serialize;

use super::{Image, Runtime};
use crate::secrets::ProcessSecrets;

/// Directory in a container with its files of secrets.
const SECRETS_DIR: &str = "/mosec/secrets";
/// With NVIDIA's runtime as the default, this variable gives a container GPUs. Images for CUDA set it to `all`.
const NVIDIA_DEVICES: &str = "NVIDIA_VISIBLE_DEVICES";
/// Runtimes read lines of up to 64 KiB from a file with variables.
const MAX_LINE_BYTES: usize = 65_000;

/// Read-only files for a container, and the variables that lead to them.
#[derive(Debug, Default, Clone)]
pub struct ContainerFiles {
    /// The path on the host for each path in the container. No pipeline may be able to replace it with a link.
    pub mounts: BTreeMap<PathBuf, PathBuf>,
    pub variables: BTreeMap<String, String>,
}

/// The settings of one container.
pub struct Plan<'a> {
    pub image: &'a Image,
    pub stage: &'a StageSpec,
    /// The `env` of the replica.
    pub variables: BTreeMap<String, String>,
    pub secrets: &'a ProcessSecrets,
    pub models: &'a ContainerFiles,
    /// UUIDs or numbers of the host.
    pub gpus: Vec<String>,
    /// Describe the replica to operators.
    pub labels: Vec<(&'static str, String)>,
    /// Size of `/dev/shm` if the stage has no `memory`. PyTorch needs more than the default of 64 MiB.
    pub shared_bytes: u64,
    /// Only with the permission of the operator, because the container can then reach all that listens on the host.
    pub uses_host_network: bool,
}

/// The command for a container, which `_engines/container.py` completes with a free port and the arguments.
#[derive(Serialize)]
pub struct Launch {
    /// The program and its options.
    options: Vec<String>,
    name: String,
    image: String,
    port: u16,
    /// Standard input of the program. It has the secrets.
    env_file: String,
}

impl Plan<'_> {
    pub(super) fn launch(&self, runtime: Runtime, name: &str) -> anyhow::Result<Launch> {
        let fixed = [
            runtime.name(),
            "run",
            "--pull=never",
            // The agent reads the output and checks the health.
            "--log-driver=none",
            "--no-healthcheck",
            "--security-opt=no-new-privileges",
            // With it, a container could take the traffic of its neighbors.
            "--cap-drop=NET_RAW",
            "--env-file=/dev/stdin",
        ];
        let mut options = Vec::from(fixed.map(str::to_owned));
        options.push(format!("--name={name}"));
        options.extend(
            self.labels
                .iter()
                .map(|(key, value)| format!("--label={key}={value}")),
        );
        options.extend(self.resources(runtime));
        if self.uses_host_network {
            options.push("--network=host".into());
        }

        let mut mounts = self.models.mounts.clone();
        let mut variables = self.models.variables.clone();
        variables.extend(self.variables.clone());
        self.add_secrets(&mut mounts, &mut variables)?;
        let devices = match runtime {
            Runtime::Docker if !self.gpus.is_empty() => self.gpus.join(","),
            _ => "void".into(),
        };
        variables.insert(NVIDIA_DEVICES.into(), devices);
        options.extend(
            mounts
                .iter()
                .map(|(target, source)| mount_option(runtime, source, target)),
        );
        let mut env_file = String::new();
        for (name, value) in variables {
            match fits_into_line(&name, &value) {
                true => env_file += &format!("{name}={value}\n"),
                false => options.push(format!("--env={name}={value}")),
            }
        }
        Ok(Launch {
            options,
            name: name.into(),
            image: self.image.reference.clone(),
            port: self.image.port,
            env_file,
        })
    }

    fn resources(&self, runtime: Runtime) -> Vec<String> {
        let needs = &self.stage.needs;
        let mut options = Vec::new();
        if needs.memory > 0 {
            options.extend(
                ["memory", "memory-swap", "shm-size"].map(|name| format!("--{name}={}", needs.memory)),
            );
        } else {
            options.push(format!("--shm-size={}", self.shared_bytes));
        }
        if needs.cpus > 0 {
            // Docker refuses more than the host has, which a script may ask for on a small machine.
            let of_host = std::thread::available_parallelism().map_or(f64::MAX, |count| count.get() as f64);
            let cpus = f64::from(needs.cpus) / f64::from(WHOLE_CPU);
            options.push(format!("--cpus={}", cpus.min(of_host)));
        }
        match runtime {
            Runtime::Docker if self.gpus.is_empty() => {}
            // The value is a line of CSV.
            Runtime::Docker => {
                options.extend(["--gpus".into(), format!("\"device={}\"", self.gpus.join(","))])
            }
            Runtime::Podman => {
                // It would copy the proxies of the agent, with their passwords.
                options.push("--http-proxy=false".into());
                // Large servers need more than its default of 2,048 threads. Docker has no limit.
                options.push("--pids-limit=-1".into());
                options.extend(self.gpus.iter().map(|id| format!("--device=nvidia.com/gpu={id}")));
            }
        }
        options
    }

    fn add_secrets(
        &self,
        mounts: &mut BTreeMap<PathBuf, PathBuf>,
        variables: &mut BTreeMap<String, String>,
    ) -> anyhow::Result<()> {
        for (variable, used) in self.stage.secret_variables() {
            let name = &used.name;
            let content = self.secrets.content(variable);
            let content = content.with_context(|| format!("the secret {name} is missing"))?;
            let value = if used.as_file {
                // The image may have any user. On the host, the directory stays private.
                set_permissions(content, Permissions::from_mode(0o444))?;
                let target = format!("{SECRETS_DIR}/{name}");
                mounts.insert(target.clone().into(), content.into());
                target
            } else if let Some(value) = content.to_str().filter(|it| fits_into_line(variable, it)) {
                value.to_owned()
            } else {
                bail!(
                    "a container can get the secret {name} in the variable {variable} only if it is one line of text: \
                     use `secret_file` in a manifest, or `as_file=True` in a script"
                );
            };
            variables.insert(variable.clone(), value);
        }
        Ok(())
    }
}

fn fits_into_line(name: &str, value: &str) -> bool {
    name.len() + value.len() < MAX_LINE_BYTES && !value.contains(['\n', '\r'])
}

fn mount_option(runtime: Runtime, source: &Path, target: &Path) -> String {
    let field = |key: &str, path: &Path| {
        let text = format!("{key}={}", path.display());
        match text.contains([',', '"', '\n']) {
            true => format!("\"{}\"", text.replace('"', "\"\"")),
            false => text,
        }
    };
    // SELinux, which Podman enforces by default, would deny the container access.
    let label = if runtime == Runtime::Podman {
        ",relabel=shared"
    } else {
        ""
    };
    format!(
        "--mount=type=bind,{},{},readonly{label}",
        field("source", source),
        field("target", target)
    )
}

#[cfg(test)]
mod tests {
    use mosec_types::spec::EngineSpec;

    use super::*;

    fn launch(runtime: Runtime, variables: &[(&str, &str)], gpus: &[&str]) -> Launch {
        let mut stage = StageSpec::with_engine("a", EngineSpec::new("--privileged"));
        (stage.needs.cpus, stage.needs.memory) = (500, 1 << 30);
        let plan = Plan {
            image: &Image {
                warning: None,
                reference: "app".into(),
                port: 80,
                daemon_address: None,
            },
            stage: &stage,
            variables: variables
                .iter()
                .map(|&(name, value)| (name.into(), value.into()))
                .collect(),
            secrets: &ProcessSecrets::default(),
            models: &ContainerFiles::default(),
            gpus: gpus.iter().map(|&id| id.into()).collect(),
            labels: Vec::new(),
            shared_bytes: 1,
            uses_host_network: false,
        };
        plan.launch(runtime, "c").unwrap()
    }

    #[test]
    fn a_container_gets_only_its_reserved_resources() {
        let asks_for_all = [(NVIDIA_DEVICES, "all")];
        let without = launch(Runtime::Docker, &asks_for_all, &[]);
        assert_eq!(without.env_file, "NVIDIA_VISIBLE_DEVICES=void\n");
        let limits = "--memory=1073741824 --memory-swap=1073741824 --shm-size=1073741824 --cpus=0.5";
        assert!(without.options.join(" ").ends_with(limits));

        let docker = launch(Runtime::Docker, &asks_for_all, &["0", "2"]);
        assert_eq!(docker.env_file, "NVIDIA_VISIBLE_DEVICES=0,2\n");
        assert!(docker.options.join(" ").ends_with(r#"--gpus "device=0,2""#));
        let podman = launch(Runtime::Podman, &[], &["0", "2"]).options.join(" ");
        assert!(podman.ends_with("--device=nvidia.com/gpu=0 --device=nvidia.com/gpu=2"));
    }

    #[test]
    fn a_value_cannot_begin_another_line_of_variables() {
        let launch = launch(Runtime::Docker, &[("A", "1\nHOME"), ("B", " '2' # ")], &[]);
        assert_eq!(launch.env_file, "B= '2' # \nNVIDIA_VISIBLE_DEVICES=void\n");
        assert_eq!(launch.options.last().unwrap(), "--env=A=1\nHOME");
    }

    #[test]
    fn a_path_cannot_add_a_field_to_a_mount() {
        let option = mount_option(Runtime::Docker, "/a,source=/\"".as_ref(), "/b".as_ref());
        assert_eq!(
            option,
            r#"--mount=type=bind,"source=/a,source=/""",target=/b,readonly"#
        );
    }
}
