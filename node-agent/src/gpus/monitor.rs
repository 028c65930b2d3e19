//! Reads the GPUs regularly, and publishes their health and metrics.

use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::Instant;

use nvml_wrapper::Nvml;
use tokio::sync::watch;

use super::driver::{self, Fault, READ_INTERVAL};
use super::health::GpuHistory;
use super::{Device, GpuMetrics};

/// Keeps the monitor running until it is dropped.
pub(crate) struct MonitorGuard {
    /// Dropping this ends the thread. The agent does not wait for that, because the driver may hang.
    _stop: mpsc::Sender<()>,
}

/// Starts a thread that updates these devices and their metrics. `None` if the node has no GPUs.
///
/// This needs a thread of its own, because the driver blocks.
pub(crate) fn start_monitor(
    devices: watch::Sender<Vec<Device>>,
    metrics: GpuMetrics,
) -> Option<MonitorGuard> {
    if !devices.borrow().iter().any(Device::is_own) {
        return None;
    }
    let (stop, stopped) = mpsc::channel();
    let thread = std::thread::Builder::new().name("gpus".into());
    match thread.spawn(move || run(&devices, &metrics, &stopped)) {
        Ok(_) => Some(MonitorGuard { _stop: stop }),
        Err(error) => {
            tracing::warn!(%error, "cannot start the thread that reads GPUs; their metrics and losses are not reported");
            None
        }
    }
}

fn run(published: &watch::Sender<Vec<Device>>, metrics: &GpuMetrics, stopped: &mpsc::Receiver<()>) {
    let mut devices = published.borrow().clone();
    let mut healths = vec![GpuHistory::default(); devices.len()];
    let mut nvml = Nvml::init();
    // Declared GPUs may have no driver.
    if nvml.is_err() && devices.iter().all(|device| device.index.is_none()) {
        return;
    }
    loop {
        nvml = nvml.or_else(|_| Nvml::init());
        let scan = match &nvml {
            Ok(nvml) => driver::scan(nvml).map_err(Fault::from),
            Err(_) => Err(Fault::Unreadable("its library cannot be initialized".into())),
        };
        let now = Instant::now();
        for (gpu, (device, health)) in devices.iter_mut().zip(&mut healths).enumerate() {
            let was_usable = device.is_usable();
            health.update(device, &scan, now);
            match &device.gpu {
                Ok(_) if !was_usable => tracing::info!(gpu, uuid = device.id, "a GPU works again"),
                Err(reason) if was_usable => tracing::error!(gpu, uuid = device.id, %reason, "a GPU is lost"),
                _ => {}
            }
        }
        metrics.update(&devices, scan.as_deref().unwrap_or_default(), now);
        if *published.borrow() != devices {
            published.send_replace(devices.clone());
        }
        if stopped.recv_timeout(READ_INTERVAL) == Err(RecvTimeoutError::Disconnected) {
            return;
        }
    }
}
