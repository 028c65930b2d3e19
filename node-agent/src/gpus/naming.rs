//! Decides the variables that tell a worker its GPUs. Pure.

use std::collections::BTreeMap;

use mosec_types::resources::VISIBLE_DEVICES;

use super::Device;
use super::driver::Fault;

pub(crate) const DEVICE_ORDER: &str = "CUDA_DEVICE_ORDER";
pub(super) const BUS_ORDER: &str = "PCI_BUS_ID";
/// Variable of a stage that selects the form of the names: `uuid` or `number`.
const NAME_FORM: &str = "MOSEC_GPU_IDS";

/// Returns the variables for a worker with the GPUs `assigned`. `env`: variables of its stage, which take precedence.
///
/// A UUID always means the same GPU. Engines get numbers if these are unambiguous, because vLLM up to 0.20 rejects UUIDs.
pub fn worker_variables(
    assigned: &[&Device],
    is_engine: bool,
    env: Option<&BTreeMap<String, String>>,
) -> Vec<(&'static str, String)> {
    let of_stage = |name| env.and_then(|env| env.get(name)).map(String::as_str);
    if of_stage(VISIBLE_DEVICES).is_some() {
        return Vec::new();
    }
    let wants_numbers = match of_stage(NAME_FORM) {
        Some(form) if form.eq_ignore_ascii_case("number") => true,
        Some(form) if form.eq_ignore_ascii_case("uuid") => false,
        _ => is_engine,
    };
    let has_bus_order = of_stage(DEVICE_ORDER).is_none_or(|order| order == BUS_ORDER);
    let numbers = assigned.iter().map(|device| Some(device.ordinal?.to_string()));
    let names = numbers
        .collect::<Option<Vec<_>>>()
        .filter(|_| wants_numbers && has_bus_order);
    let names = names.unwrap_or_else(|| assigned.iter().map(|device| lasting_name(device)).collect());
    let mut variables = vec![(VISIBLE_DEVICES, names.join(","))];
    // The numbers of declared GPUs are in the order that the agent's environment selects.
    if has_bus_order && assigned.iter().all(|device| device.index.is_some()) {
        variables.push((DEVICE_ORDER, BUS_ORDER.into()));
    }
    variables
}

/// Returns the UUID of a GPU, or its number if CUDA does not accept the UUID.
fn lasting_name(device: &Device) -> String {
    match device.ordinal.or(device.index) {
        Some(number) if !device.has_cuda_id() => number.to_string(),
        _ => device.id.clone(),
    }
}

/// Returns the GPUs that a worker may see. `numbers`: GPUs of its placement. `None` if it needs no limit.
///
/// `inherits_limit`: whether the agent has `CUDA_VISIBLE_DEVICES`. Unlike `NVIDIA_VISIBLE_DEVICES`, it also limits workers.
pub(crate) fn devices_of_worker<'a>(
    devices: &'a [Device],
    numbers: &[u32],
    inherits_limit: bool,
) -> Option<Vec<&'a Device>> {
    if !numbers.is_empty() {
        return Some(
            numbers
                .iter()
                .filter_map(|&number| devices.get(number as usize))
                .collect(),
        );
    }
    let needs_limit = !inherits_limit && devices.iter().any(|device| device.gpu == Err(Fault::Excluded));
    needs_limit.then(|| devices.iter().filter(|device| device.is_usable()).collect())
}
