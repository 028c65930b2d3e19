//! Decides which GPUs a process may use. NVML lists all of them, regardless of variables. Pure.
//!
//! The rules of `CUDA_VISIBLE_DEVICES`:
//! - Without the variable, all GPUs are visible. If it is empty, none is.
//! - An entry is a number, or a start of a UUID that only one GPU has.
//! - Numbers count the GPUs that the process has permission to use, as in a job of Slurm.
//! - An invalid entry, such as -1, ends the list.
//!
//! A container runtime has usually applied `NVIDIA_VISIBLE_DEVICES` already, and its numbers are those of the host. It
//! therefore only counts if the driver lists more GPUs than it does, as in a privileged container.

use mosec_types::Gpu;
use mosec_types::resources::VISIBLE_DEVICES;

use super::Device;
use super::driver::{self, Fault, ListedGpu};
use super::naming::{BUS_ORDER, DEVICE_ORDER};

const CONTAINER_DEVICES: &str = "NVIDIA_VISIBLE_DEVICES";

/// The variables that limit the GPUs of a process.
#[derive(Debug, Default)]
pub(super) struct VisibilityVariables {
    /// `CUDA_VISIBLE_DEVICES`.
    pub(super) cuda: Option<String>,
    /// `NVIDIA_VISIBLE_DEVICES`.
    pub(super) container: Option<String>,
    /// Whether CUDA numbers the GPUs like the driver. By default, it begins with the fastest.
    pub(super) has_bus_order: bool,
}

impl VisibilityVariables {
    pub(super) fn of_process() -> Self {
        let read = |name| std::env::var_os(name).map(|value| value.to_string_lossy().into_owned());
        Self {
            cuda: read(VISIBLE_DEVICES),
            container: read(CONTAINER_DEVICES),
            has_bus_order: read(DEVICE_ORDER).as_deref() == Some(BUS_ORDER),
        }
    }
}

/// Returns a device for each GPU of the driver, and warnings about the variables.
pub(super) fn select(found: &[ListedGpu], limits: &VisibilityVariables) -> (Vec<Device>, Vec<String>) {
    let device = |(index, one): (usize, &ListedGpu)| Device {
        id: one.uuid.clone().unwrap_or_default(),
        index: Some(index),
        ordinal: driver::ordinal(found, index),
        gpu: one.gpu.clone(),
    };
    let mut devices: Vec<_> = found.iter().enumerate().map(device).collect();
    let permitted: Vec<_> = (0..)
        .zip(found)
        .filter(|(_, one)| !matches!(one.gpu, Err(Fault::Forbidden | Fault::NotCuda)))
        .collect();
    let is_unapplied = |list: &&str| (1..permitted.len()).contains(&entries(list).len());
    let container = limits.container.as_deref().filter(is_unapplied);
    let mut warnings = Vec::new();
    for (name, list) in [
        (VISIBLE_DEVICES, limits.cuda.as_deref()),
        (CONTAINER_DEVICES, container),
    ] {
        let Some(list) = list else { continue };
        let (listed, invalid) = resolve(list, &permitted);
        if let Some(entry) = invalid.filter(|entry| !matches!(*entry, "" | "-1")) {
            let fix = if entry.starts_with("MIG-") {
                "declare MIG instances with --gpu"
            } else {
                "list each GPU once, by a number or UUID from nvidia-smi -L"
            };
            warnings.push(format!("{name}={list:?} is ignored from {entry:?} on: {fix}"));
        }
        for (index, device) in devices.iter_mut().enumerate() {
            if device.is_own() && !listed.contains(&index) {
                device.gpu = Err(Fault::Excluded);
            }
        }
    }
    let mut models = found.iter().filter_map(|one| Some(&one.gpu.as_ref().ok()?.model));
    let is_mixed = models
        .next()
        .is_some_and(|first| models.any(|model| model != first));
    let has_numbers = |list: &str| entries(list).iter().any(|entry| entry.parse::<usize>().is_ok());
    if is_mixed && !limits.has_bus_order && limits.cuda.as_deref().is_some_and(has_numbers) {
        warnings.push(format!(
            "the numbers in {VISIBLE_DEVICES} are read as those of nvidia-smi, but CUDA may count these different GPUs \
             in another order: list UUIDs, or set {DEVICE_ORDER}={BUS_ORDER}"
        ));
    }
    (devices, warnings)
}

/// Returns the indices of the GPUs in a list, and the invalid entry that ends it.
fn resolve<'a>(list: &'a str, permitted: &[(usize, &ListedGpu)]) -> (Vec<usize>, Option<&'a str>) {
    let mut listed = Vec::new();
    for entry in list.split(',').map(str::trim) {
        let gpu = if entry.starts_with("GPU-") {
            let has_uuid = |one: &ListedGpu| one.uuid.as_ref().is_some_and(|uuid| uuid.starts_with(entry));
            let mut matching = permitted.iter().filter(|(_, one)| has_uuid(one));
            match (matching.next(), matching.next()) {
                // The UUID of a lost GPU cannot be read. Its entry must not hide the later ones.
                (None, _) => permitted
                    .iter()
                    .find(|(index, one)| one.uuid.is_none() && !listed.contains(index)),
                (gpu, None) => gpu,
                _ => None,
            }
        } else {
            entry.parse().ok().and_then(|number: usize| permitted.get(number))
        };
        match gpu {
            Some(&(index, _)) if !listed.contains(&index) => listed.push(index),
            _ => return (listed, Some(entry)),
        }
    }
    (listed, None)
}

/// Returns the entries of a list up to the first that cannot name a GPU.
pub(crate) fn entries(list: &str) -> Vec<String> {
    let is_valid = |id: &&str| id.parse::<u32>().is_ok() || id.starts_with("GPU-") || id.starts_with("MIG-");
    let valid = list.split(',').map(str::trim).take_while(is_valid);
    valid.map(str::to_owned).collect()
}

/// Returns the devices for `--gpu`: the entries of `CUDA_VISIBLE_DEVICES` in their order, or else the numbers from 0.
pub(super) fn declare(gpus: Vec<Gpu>, list: Option<&str>) -> Vec<Device> {
    let numbers = || (0..gpus.len()).map(|number| number.to_string()).collect();
    let mut ids = list.map_or_else(numbers, entries).into_iter();
    let device = |gpu| match ids.next() {
        Some(id) => Device::declared(id, Ok(gpu)),
        None => Device::declared(String::new(), Err(Fault::Excluded)),
    };
    gpus.into_iter().map(device).collect()
}
