//! Metrics of the GPUs of this node.

use std::sync::Arc;
use std::time::{Duration, Instant};

use mosec_telemetry::{Kind, LabeledMetric, MetricsRegistry};
use mosec_types::recent::GpuUse;
use parking_lot::Mutex;
use prometheus::{Gauge, Opts};

use super::Device;
use super::driver::{Fault, GpuReading, ListedGpu, READ_INTERVAL};

/// Time without a new reading after which the metrics are removed, because the driver hangs. Slow readings take less time.
const MAX_READING_AGE: Duration = READ_INTERVAL.saturating_mul(10);

/// Metrics of the GPUs of a node.
#[derive(Clone)]
pub(crate) struct GpuMetrics {
    utilization: LabeledMetric<Gauge>,
    memory_used: LabeledMetric<Gauge>,
    memory: LabeledMetric<Gauge>,
    temperature: LabeledMetric<Gauge>,
    power: LabeledMetric<Gauge>,
    lost: LabeledMetric<Gauge>,
    /// When a GPU was last read. `None` if there are no values. This is one time for all GPUs, because a GPU that hangs also
    /// blocks the reading of others.
    last_read: Arc<Mutex<Option<Instant>>>,
    latest: Arc<Mutex<Vec<GpuUse>>>,
}

impl GpuMetrics {
    pub(crate) fn new(registry: &MetricsRegistry) -> prometheus::Result<Self> {
        let gauges = |name: &str, help: &str| {
            let opts = Opts::new(format!("mosec_agent_gpu_{name}"), help);
            registry.add(Kind::Gauge, LabeledMetric::new(opts, &["gpu"])?)
        };
        Ok(Self {
            utilization: gauges(
                "utilization_ratio",
                "Share of the last sampling period in which the GPU was busy, from 0 to 1.",
            )?,
            memory_used: gauges("memory_used_bytes", "GPU memory used by all processes.")?,
            memory: gauges("memory_bytes", "Total GPU memory.")?,
            temperature: gauges("temperature_celsius", "GPU temperature in degrees Celsius.")?,
            power: gauges("power_watts", "GPU power draw in watts.")?,
            lost: gauges(
                "lost",
                "Whether the GPU has failed and gets no replicas (1) or not (0).",
            )?,
            last_read: Arc::default(),
            latest: Arc::default(),
        })
    }

    /// Sets the metrics of a GPU, and removes those without a value.
    fn set(&self, gpu: &str, reading: GpuReading) {
        let values = [
            (&self.utilization, reading.utilization),
            (&self.memory_used, reading.memory_used_bytes),
            (&self.memory, reading.memory_bytes),
            (&self.temperature, reading.temperature_celsius),
            (&self.power, reading.power_watts),
        ];
        for (gauge, value) in values {
            match value {
                Some(value) => gauge.with_label_values(&[gpu]).set(value),
                None => gauge.remove(&[gpu]),
            }
        }
    }

    /// Sets the metrics of the node's own GPUs from the driver's list.
    pub(super) fn update(&self, devices: &[Device], found: &[ListedGpu], now: Instant) {
        let mut latest = Vec::new();
        for (number, device) in devices.iter().enumerate().filter(|(_, device)| device.is_own()) {
            let entry = match device.id.parse::<usize>() {
                Ok(index) => found.get(index),
                Err(_) => found.iter().find(|one| one.uuid.as_ref() == Some(&device.id)),
            };
            let reading = entry.map(|one| one.reading).unwrap_or_default();
            latest.push(GpuUse {
                number: number as u32,
                busy: reading.utilization,
                memory_used: reading.memory_used_bytes.map(|bytes| bytes as u64),
                memory: reading.memory_bytes.map(|bytes| bytes as u64),
            });
            let number = number.to_string();
            self.set(&number, reading);
            let is_lost = matches!(device.gpu, Err(Fault::Lost(_) | Fault::Unreadable(_)));
            self.lost.with_label_values(&[&number]).set(is_lost.into());
        }
        *self.last_read.lock() = Some(now);
        *self.latest.lock() = latest;
    }

    /// Returns the last readings, unless they are too old.
    pub(crate) fn latest(&self) -> Vec<GpuUse> {
        self.latest.lock().clone()
    }

    /// Removes all measurements if the last reading is too old.
    pub(crate) fn remove_stale(&self, now: Instant) {
        let mut last_read = self.last_read.lock();
        let is_old = |at: &mut Instant| now.saturating_duration_since(*at) > MAX_READING_AGE;
        if last_read.take_if(is_old).is_none() {
            return;
        }
        self.latest.lock().clear();
        for gauge in [
            &self.utilization,
            &self.memory_used,
            &self.memory,
            &self.temperature,
            &self.power,
        ] {
            gauge.clear();
        }
    }
}
