//! The GPUs of this node: which ones it may use, whether they work, and their names for workers (ADR 36).
//!
//! [`driver`] asks NVIDIA's library, at the start and then in the thread of [`monitor`]. [`visible`], [`health`],
//! [`naming`] and [`usage`] make the decisions, and are pure.

mod device_files;
mod driver;
mod health;
mod metrics;
mod monitor;
mod naming;
mod usage;
mod visible;

use std::path::Path;
use std::sync::LazyLock;

use mosec_types::resources::{MAX_GPUS, UnusableGpu, VISIBLE_DEVICES};
use mosec_types::{Capacity, Gpu, units};
use nvml_wrapper::Nvml;
use nvml_wrapper::error::NvmlError;

pub(crate) use self::device_files::create_device_files;
use self::driver::Fault;
pub(crate) use self::metrics::GpuMetrics;
pub(crate) use self::monitor::start_monitor;
pub use self::naming::worker_variables;
pub(crate) use self::naming::{DEVICE_ORDER, devices_of_worker};
pub(crate) use self::usage::ProcessOwner;
use self::visible::VisibilityVariables;
pub(crate) use self::visible::entries as listed_ids;

/// The driver's library for single questions. Its initialization can take seconds.
static LIBRARY: LazyLock<Option<Nvml>> = LazyLock::new(|| Nvml::init().ok());

/// A GPU of this host. Its position in the list of a node is its number, and does not change while the agent runs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Device {
    /// Identifier for `CUDA_VISIBLE_DEVICES`. The UUID, unless the GPU is declared. Empty if it is unknown.
    id: String,
    /// Position in the driver's list. `None` if the GPU is declared: it then counts as usable without checks.
    index: Option<usize>,
    /// Number for `CUDA_VISIBLE_DEVICES` in the order of the PCI bus, if it is known.
    ordinal: Option<usize>,
    /// Model and memory, or the reason why the node does not offer it.
    gpu: Result<Gpu, Fault>,
}

impl Device {
    /// Returns a GPU that is taken as it is, without asking the driver. `id`: entry for `CUDA_VISIBLE_DEVICES`.
    fn declared(id: String, gpu: Result<Gpu, Fault>) -> Self {
        Self {
            id,
            index: None,
            ordinal: None,
            gpu,
        }
    }

    pub fn is_usable(&self) -> bool {
        self.gpu.is_ok()
    }

    /// Returns whether the GPU belongs to this node, even if it does not work.
    fn is_own(&self) -> bool {
        !matches!(self.gpu, Err(Fault::Excluded | Fault::Forbidden | Fault::NotCuda))
    }

    /// Returns whether CUDA and its libraries accept the `id`. The UUID of a Jetson lacks the prefix that they expect.
    fn has_cuda_id(&self) -> bool {
        self.index.is_none() || self.id.starts_with("GPU-")
    }

    /// Returns whether it is certain that a replica does not use this GPU now. Blocks.
    pub(crate) fn is_unused_by_replica(&self, owner_of: impl Fn(u32) -> ProcessOwner) -> bool {
        // The driver does not know declared GPUs, and lists no processes on a Jetson.
        let Some(index) = self.index.filter(|_| self.has_cuda_id()) else {
            return false;
        };
        let Some(nvml) = &*LIBRARY else { return false };
        let processes = driver::read_processes(nvml, index, &self.id, owner_of);
        processes.is_some_and(|processes| processes.exclude_replica(mosec_os::host::has_host_pids()))
    }
}

/// Returns all GPUs that the NVIDIA driver lists, and logs those that this process cannot use.
pub fn detect_devices() -> Vec<Device> {
    let found = match Nvml::init().and_then(|nvml| driver::scan(&nvml)) {
        Ok(found) => found,
        Err(error) => {
            log_missing_driver(&error);
            return Vec::new();
        }
    };
    let (mut devices, warnings) = visible::select(&found, &VisibilityVariables::of_process());
    devices.truncate(MAX_GPUS);
    for warning in warnings {
        tracing::warn!("{warning}");
    }
    for (gpu, device) in devices.iter().enumerate() {
        match &device.gpu {
            Ok(Gpu { model, memory }) => tracing::info!(gpu, uuid = device.id, model, memory, "found a GPU"),
            Err(reason) if device.is_own() => tracing::warn!(gpu, %reason, "a GPU is not offered"),
            Err(reason) => tracing::info!(gpu, %reason, "a GPU is not offered"),
        }
    }
    devices
}

/// Returns the GPUs in a value of `CUDA_VISIBLE_DEVICES` with their numbers, or none if that is uncertain. Blocks.
pub(crate) fn devices_in(list: &str, order: Option<&str>) -> Vec<(u32, Device)> {
    let Some(found) = LIBRARY.as_ref().and_then(|nvml| driver::scan(nvml).ok()) else {
        return Vec::new();
    };
    let variables = VisibilityVariables {
        cuda: Some(list.to_owned()),
        container: None,
        has_bus_order: order == Some(naming::BUS_ORDER),
    };
    let (devices, warnings) = visible::select(&found, &variables);
    let listed = (0..)
        .zip(devices)
        .filter(|(_, device)| device.is_usable() && warnings.is_empty());
    listed.collect()
}

/// Returns the latest version of CUDA that the NVIDIA driver supports. `None` without a driver. Blocks.
pub(crate) fn cuda_version() -> Option<String> {
    driver::cuda_version(&Nvml::init().ok()?)
}

fn log_missing_driver(error: &NvmlError) {
    if !matches!(error, NvmlError::LibloadingError(_) | NvmlError::LibraryNotFound) {
        tracing::warn!(%error, "cannot use the NVIDIA driver, so this node offers no GPUs: check nvidia-smi, and restart");
    } else if Path::new("/dev/nvidiactl").exists() {
        tracing::warn!(%error, "cannot load libnvidia-ml.so.1, so this node offers no GPUs: install the driver's library");
    } else if Path::new("/dev/kfd").exists() {
        tracing::warn!("AMD GPUs are not detected: declare each with --gpu of mosec-node-agent");
    }
}

/// Returns the GPUs that `CUDA_VISIBLE_DEVICES` lists, without asking the driver. `None` if it is not set.
pub fn listed_devices() -> Option<Vec<Device>> {
    let ids = visible::entries(&VisibilityVariables::of_process().cuda?);
    Some(
        ids.into_iter()
            .map(|id| Device::declared(id, Ok(Gpu::default())))
            .collect(),
    )
}

/// Parses a value of `--gpu`: `MODEL:MEMORY`, such as `H100:80GiB`.
pub fn parse_gpu(text: &str) -> Result<Gpu, String> {
    let expected = || format!("expected MODEL:MEMORY, such as H100:80GiB, found {text:?}");
    let (model, memory) = text.rsplit_once(':').ok_or_else(expected)?;
    if model.is_empty() {
        return Err(expected());
    }
    Ok(Gpu {
        model: model.to_owned(),
        memory: units::parse_size(memory)?,
    })
}

/// Returns the devices for GPUs that were set with `--gpu`.
pub(crate) fn declared_devices(gpus: Vec<Gpu>) -> Vec<Device> {
    for Gpu { model, memory } in gpus.iter().filter(|gpu| (1..1 << 20).contains(&gpu.memory)) {
        tracing::warn!(
            "--gpu {model}:{memory} has a memory of {memory} bytes: add a unit, as in {model}:{memory}GiB"
        );
    }
    let devices = visible::declare(gpus, VisibilityVariables::of_process().cuda.as_deref());
    let excess = devices.iter().filter(|device| !device.is_usable()).count();
    if excess > 0 {
        tracing::warn!(
            excess,
            "--gpu declares more GPUs than {VISIBLE_DEVICES} lists; the last ones are not offered"
        );
    }
    devices
}

/// Returns the resources of a node with the processors and memory of `host`, and these GPUs.
pub(crate) fn with_gpus(host: &Capacity, devices: &[Device]) -> Capacity {
    let end = devices
        .iter()
        .rposition(Device::is_own)
        .map_or(0, |last| last + 1);
    let gpu = |device: &Device| device.gpu.clone().unwrap_or_else(|_| Gpu::gap());
    let own = (0..).zip(devices).filter(|(_, device)| device.is_own());
    let unusable = own.filter_map(|(number, device)| {
        let reason = device.gpu.as_ref().err()?.to_string();
        Some(UnusableGpu { number, reason })
    });
    Capacity {
        gpus: devices.iter().take(end).map(gpu).collect(),
        unusable_gpus: unusable.collect(),
        ..*host
    }
}

/// Returns the GPUs of `--gpu`, or those of the driver if there are none.
pub fn declared_or_detected(declared: Vec<Gpu>) -> Vec<Device> {
    if declared.is_empty() {
        detect_devices()
    } else {
        declared_devices(declared)
    }
}

#[cfg(test)]
mod tests;
