//! The parts of a start and of an end that only a replica with an image has (ADR 107).

use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use mosec_dispatch::retry::WorkerEnd;
use mosec_provision::code::PreparedCode;
use mosec_provision::containers::{Container, Containers, Launch, Plan};
use mosec_provision::secrets::StageSecrets;
use mosec_types::resources::VISIBLE_DEVICES;
use mosec_types::spec::ImageSpec;
use mosec_types::{StageSpec, StartPhase};
use tokio::sync::watch;

use super::engine_report::EngineEnd;
use super::exit::Exit;
use super::inputs::Inputs;
use super::progress::StartReport;
use super::replica::Replica;
use crate::agent::Agent;
use crate::gpus;

/// Time limit for a question to the runtime while requests may wait for the answer.
pub(super) const INSPECT_TIMEOUT: Duration = Duration::from_secs(2);
/// Exit codes of a runtime's client: if the runtime fails or cannot run the program, and after signal 9.
const RUNTIME_ERROR: i32 = 125;
const NO_PROGRAM: i32 = 127;
const KILLED: i32 = 137;

/// A container in the network of its host gets its port as an argument, so its image need not expose one.
pub(crate) fn image_to_provide(image: &ImageSpec, stage: &StageSpec) -> ImageSpec {
    ImageSpec {
        port: stage.nodes().map(|_| 0).or(image.port),
        ..image.clone()
    }
}

impl Agent {
    /// Returns whether this is the agent of `python server.py`.
    fn is_of_script(&self) -> bool {
        self.code.is_none()
    }

    pub(crate) fn containers(&self) -> anyhow::Result<&Arc<Containers>> {
        self.containers.as_ref().context(match self.is_of_script() {
            false => "this node runs no images: start its agent with --containers docker or podman",
            true => "an engine with an image needs `docker` or `podman` on the PATH: install one",
        })
    }
}

impl Replica {
    /// The process of the replica only runs the client of the runtime. It therefore gets no code and no sandbox.
    pub(super) async fn prepare_container(
        &self,
        image: &ImageSpec,
        report: &StartReport<'_>,
        secrets: &StageSecrets,
    ) -> anyhow::Result<Inputs> {
        let progress = watch::Sender::default();
        let user = (&self.pool.spec.name, self.pool.stage.revision);
        let image = image_to_provide(image, &self.stage);
        let provided = self.agent.containers()?.provide(&image, user, secrets, &progress);
        let image =
            report.during_with_line(provided, || StartPhase::Downloading, || progress.borrow().clone());
        Ok(Inputs {
            image: Some(image.await?),
            code: PreparedCode::without_source(),
            models: self
                .wait_for_model_files(report, secrets, self.next_start())
                .await?,
            secrets: secrets.for_process()?,
            sandbox: None,
        })
    }

    /// Waits while a container without a replica may have the GPUs of this one, which need not be a container itself.
    pub(super) async fn wait_for_left_containers(&self, report: &StartReport<'_>) {
        if let Some(containers) = &self.agent.containers {
            let gpus = self.gpu_ids();
            let free = containers.wait_for_gpus(&gpus);
            report
                .during_with_line(free, || StartPhase::Waiting, || containers.describe_wait())
                .await;
        }
    }

    /// Returns `None` if the stage has no image.
    pub(super) fn begin_container(&self, inputs: &Inputs) -> anyhow::Result<Option<(Container, Launch)>> {
        let Some(image) = &inputs.image else {
            return Ok(None);
        };
        // The label that the planner follows is not enough, because `--label` can set it.
        let uses_host_network = self.stage.nodes().is_some();
        anyhow::ensure!(
            !uses_host_network || self.agent.config.containers_host_network,
            "a container with `nodes` needs the network of this host: start its agent with --containers-host-network"
        );
        let mut variables = self.stage.env_of(self.id).cloned().unwrap_or_default();
        variables.retain(|name, _| !name.starts_with("MOSEC_INTERNAL_"));
        if self.agent.is_of_script() {
            // It has the numbers of the host, and a container counts its own GPUs.
            variables.remove(VISIBLE_DEVICES);
        }
        let plan = Plan {
            image,
            stage: &self.stage,
            variables,
            secrets: &inputs.secrets,
            models: &inputs.models.for_container(),
            gpus: self.gpu_ids(),
            labels: vec![
                ("mosec.node", self.agent.config.node.to_string()),
                ("mosec.pipeline", self.pool.spec.name.to_string()),
                ("mosec.revision", self.pool.stage.revision.to_string()),
                ("mosec.stage", self.stage.name.clone()),
                ("mosec.replica", self.id.to_string()),
            ],
            shared_bytes: crate::host::memory_bytes() as u64 / 2,
            uses_host_network,
        };
        self.agent.containers()?.begin(plan).map(Some)
    }

    /// Adds what the runtime knows to the report about a client that has exited.
    pub(super) async fn explain_container_end(&self, container: &Container, mut exit: Exit) -> Exit {
        let Some(EngineEnd::Code(code @ (RUNTIME_ERROR..=NO_PROGRAM | KILLED))) =
            EngineEnd::from_report(&exit.text)
        else {
            return exit;
        };
        let state = tokio::time::timeout(INSPECT_TIMEOUT, container.state()).await;
        let state = state.ok().flatten().unwrap_or_default();
        let limit = match self.stage.needs.memory {
            0 => String::new(),
            bytes => format!(" (`memory` is {})", mosec_bundle::format_size(bytes)),
        };
        if !state.error.is_empty() {
            exit.text = format!("the container cannot start: {}", state.error);
        } else if code == KILLED && state.is_out_of_memory {
            exit.text = format!("the container was killed by signal 9, out of memory{limit}");
            exit.end = WorkerEnd::OutOfMemory;
        } else if code == KILLED {
            // Runtimes miss some of these kills.
            exit.text =
                format!("the container was killed by signal 9, possibly because memory ran out{limit}");
        } else if code == RUNTIME_ERROR {
            exit.text =
                "the container runtime has failed: `mosectl logs` or the output has its reason".into();
            exit.end = WorkerEnd::Killed;
        }
        exit
    }

    /// Returns the GPUs of the replica as the host names them. Only `python server.py` takes them from the `env`.
    fn gpu_ids(&self) -> Vec<String> {
        let list = if self.agent.is_of_script() {
            self.stage
                .env_of(self.id)
                .and_then(|env| env.get(VISIBLE_DEVICES).cloned())
        } else {
            let devices = self.agent.devices.borrow();
            let assigned = Vec::from_iter(
                self.gpus
                    .iter()
                    .filter_map(|&number| devices.get(number as usize)),
            );
            let mut variables = gpus::worker_variables(&assigned, false, None).into_iter();
            variables.find_map(|(name, list)| (name == VISIBLE_DEVICES).then_some(list))
        };
        gpus::listed_ids(&list.unwrap_or_default())
    }
}
