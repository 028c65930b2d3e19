//! Reads the GPUs from NVML, the library of the NVIDIA driver. All calls may block.
//!
//! The code relies on these rules of `nvml.h`:
//! - The count includes GPUs that are lost or forbidden. The errors come when their handles are used.
//! - Only the UUID identifies a GPU. Indices can change.
//! - A search by UUID can fail if *any* GPU is lost, so this module only uses indices.
//! - Most queries may be unsupported, and old drivers lack some functions.
//! - The count includes devices that CUDA does not have, such as an NPU.
//! - A process is listed while it has a context on the GPU. Compute and graphics contexts have separate lists.

use std::time::Duration;

use mosec_types::Gpu;
use nvml_wrapper::enum_wrappers::device::{ComputeMode, TemperatureSensor};
use nvml_wrapper::error::NvmlError;
use nvml_wrapper::struct_wrappers::device::ProcessInfo;
use nvml_wrapper::{Device, Nvml};

use super::usage::{GpuProcesses, ProcessOwner};
use crate::host;

/// Interval at which the GPUs are read.
pub(super) const READ_INTERVAL: Duration = Duration::from_secs(1);

/// Measurements of a GPU. Values that it does not report are `None`.
#[derive(Debug, Clone, Copy, PartialEq, Default)]
pub(super) struct GpuReading {
    /// Share of the time in which the GPU was busy, from 0 to 1.
    pub(super) utilization: Option<f64>,
    pub(super) memory_used_bytes: Option<f64>,
    pub(super) memory_bytes: Option<f64>,
    pub(super) temperature_celsius: Option<f64>,
    pub(super) power_watts: Option<f64>,
}

/// `NVML_DEVICE_MIG_ENABLE`.
const MIG_ENABLED: u32 = 1;
/// Maximum length of the text of an error. The control plane limits the length of reasons.
const MAX_ERROR_CHARS: usize = 48;

/// An entry in the driver's list of GPUs.
#[derive(Debug, Clone, PartialEq)]
pub(super) struct ListedGpu {
    pub(super) uuid: Option<String>,
    pub(super) gpu: Result<Gpu, Fault>,
    pub(super) reading: GpuReading,
}

/// Reason why a node does not offer a GPU.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(super) enum Fault {
    #[error("CUDA_VISIBLE_DEVICES or NVIDIA_VISIBLE_DEVICES excludes it")]
    Excluded,
    #[error("this process has no permission to use it")]
    Forbidden,
    #[error("it is not a CUDA device")]
    NotCuda,
    #[error("it is in MIG mode: declare its instances with --gpu")]
    Mig,
    #[error("its compute mode is Prohibited")]
    Prohibited,
    /// The driver states that the GPU has failed.
    #[error("{0}")]
    Lost(&'static str),
    /// An error that may be temporary.
    #[error("the driver cannot read it: {0}")]
    Unreadable(String),
}

impl From<NvmlError> for Fault {
    fn from(error: NvmlError) -> Self {
        match error {
            NvmlError::GpuLost => Self::Lost("it has fallen off the bus"),
            NvmlError::ResetRequired => Self::Lost("it needs a reset"),
            NvmlError::NoPermission | NvmlError::OperatingSystem => Self::Forbidden,
            other => Self::Unreadable(other.to_string().chars().take(MAX_ERROR_CHARS).collect()),
        }
    }
}

/// Returns all GPUs in the driver's order. An error of one GPU only affects its own entry.
pub(super) fn scan(nvml: &Nvml) -> Result<Vec<ListedGpu>, NvmlError> {
    let read = |index| {
        let mut reading = GpuReading::default();
        let identified = nvml
            .device_by_index(index)
            .and_then(|device| Ok((device.uuid()?, device)));
        let (uuid, gpu) = match identified {
            Ok((uuid, device)) => (Some(uuid), examine(&device, &mut reading)),
            Err(error) => (None, Err(error.into())),
        };
        ListedGpu { uuid, gpu, reading }
    };
    let read_all = |count| (0..count).map(read).collect::<Vec<_>>();
    let count = nvml.device_count()?;
    let found = read_all(count);
    // If a GPU has left the list meanwhile, the indices have shifted, and another GPU may have been skipped.
    let new_count = nvml.device_count()?;
    Ok(if new_count == count {
        found
    } else {
        read_all(new_count)
    })
}

/// Returns the model and memory of a GPU that can run workers, and sets its measurements.
fn examine(device: &Device<'_>, reading: &mut GpuReading) -> Result<Gpu, Fault> {
    let model = optional(device.name())?.unwrap_or_else(|| "NVIDIA GPU".into());
    // A Jetson also lacks most queries.
    let is_jetson = model.contains("nvgpu");
    if matches!(device.cuda_compute_capability(), Err(NvmlError::NotSupported)) && !is_jetson {
        return Err(Fault::NotCuda);
    }
    *reading = GpuReading {
        utilization: optional(device.utilization_rates())?.map(|rates| f64::from(rates.gpu) / 100.0),
        temperature_celsius: optional(device.temperature(TemperatureSensor::Gpu))?.map(f64::from),
        power_watts: optional(device.power_usage())?.map(|milliwatts| f64::from(milliwatts) / 1000.0),
        ..GpuReading::default()
    };
    if optional(device.mig_mode())?.is_some_and(|mode| mode.current == MIG_ENABLED) {
        return Err(Fault::Mig);
    }
    if optional(device.compute_mode())? == Some(ComputeMode::Prohibited) {
        return Err(Fault::Prohibited);
    }
    let memory = match device.memory_info() {
        Ok(memory) => {
            reading.memory_used_bytes = Some(memory.used as f64);
            reading.memory_bytes = Some(memory.total as f64);
            memory.total
        }
        // A GPU with unified memory, such as the GB10, uses the memory of the host.
        Err(NvmlError::NotSupported) => host::memory_bytes() as u64,
        // The size is unknown, so only stages without `gpu_memory` fit.
        Err(NvmlError::NoPermission | NvmlError::FunctionNotFound | NvmlError::FailedToLoadSymbol(_)) => 0,
        Err(error) => return Err(error.into()),
    };
    Ok(Gpu { model, memory })
}

/// Returns the processes on the GPU at `index`. `None` if the driver does not list them, or if the index has changed.
pub(super) fn read_processes(
    nvml: &Nvml,
    index: usize,
    uuid: &str,
    owner_of: impl Fn(u32) -> ProcessOwner,
) -> Option<GpuProcesses> {
    let device = nvml.device_by_index(index.try_into().ok()?).ok()?;
    if device.uuid().ok()? != uuid {
        return None;
    }
    let owners = |list: Vec<ProcessInfo>| Vec::from_iter(list.iter().map(|process| owner_of(process.pid)));
    Some(GpuProcesses {
        compute: owners(device.running_compute_processes().ok()?),
        graphics: owners(device.running_graphics_processes().unwrap_or_default()),
        used_bytes: device.memory_info().ok().map(|memory| memory.used),
    })
}

/// Returns the latest version of CUDA that the driver supports, such as `12.8`.
pub(super) fn cuda_version(nvml: &Nvml) -> Option<String> {
    let number = nvml.sys_cuda_driver_version().ok()?;
    Some(format!("{}.{}", number / 1000, number % 1000 / 10))
}

/// Returns the result of a query that a working GPU may be unable to answer.
fn optional<T>(result: Result<T, NvmlError>) -> Result<Option<T>, Fault> {
    match result.map_err(Fault::from) {
        Err(fault @ Fault::Lost(_)) => Err(fault),
        result => Ok(result.ok()),
    }
}

/// Returns CUDA's number for the GPU at `index`, with `CUDA_DEVICE_ORDER=PCI_BUS_ID`.
///
/// `None` if it is uncertain, because CUDA leaves out GPUs that it cannot open, and counts differently with MIG.
pub(super) fn ordinal(found: &[ListedGpu], index: usize) -> Option<usize> {
    let has_mig = found.iter().any(|one| one.gpu == Err(Fault::Mig));
    let earlier = found.iter().take(index);
    let earlier = Vec::from_iter(earlier.filter(|one| one.gpu != Err(Fault::NotCuda)));
    (!has_mig && earlier.iter().all(|one| one.gpu.is_ok())).then_some(earlier.len())
}
