//! Metrics of the clocks, disks and identities of all processes. They disappear with the leadership.

use std::sync::Arc;

use mosec_scheduler::expiry::Expiry;
use mosec_scheduler::reports::hosts::HostSurvey;
use mosec_telemetry::{Kind, MetricsRegistry, ReadMetric};
use mosec_types::host::{Disk, DiskState};
use parking_lot::Mutex;

const WARNINGS: [ReadMetric<()>; 1] = [(
    "mosec_control_plane_warning",
    "Always 1, for each warning of `mosectl status` about a host or an identity. `kind` is clock, copy, \
     disk_filling, disk_full, expiring or expired. Only the leader reports this metric.",
    |()| 1.0,
)];
const CLOCKS: [ReadMetric<i64>; 1] = [(
    "mosec_control_plane_clock_offset_seconds",
    "Time by which the clock of a process is ahead of the median of all processes. Only the leader reports this metric.",
    |&millis| millis as f64 / 1000.0,
)];
const DISKS: [ReadMetric<Disk>; 2] = [
    (
        "mosec_control_plane_disk_used_ratio",
        "Used share of the bytes or inodes of a disk of a process, whichever is larger. `disk` is data, code, spool or \
         jobs. Only the leader reports this metric.",
        Disk::used_ratio,
    ),
    (
        "mosec_control_plane_disk_free_bytes",
        "Free space on a disk of a process. Only the leader reports this metric.",
        |disk| disk.bytes.free as f64,
    ),
];
const EXPIRIES: [ReadMetric<u64>; 1] = [(
    "mosec_control_plane_expiry_timestamp_seconds",
    "Time at which an identity expires, in seconds since 1970. `role` is that of a process, user, key (an API key) or \
     authority. Only the leader reports this metric.",
    |&unix_ms| (unix_ms / 1000) as f64,
)];

/// The values at one moment, with their labels.
#[derive(Default)]
pub(super) struct HostStats {
    warnings: Vec<(Vec<String>, ())>,
    clocks: Vec<(Vec<String>, i64)>,
    disks: Vec<(Vec<String>, Disk)>,
    expiries: Vec<(Vec<String>, u64)>,
}

impl HostStats {
    /// Registers metrics that show the content of the result.
    pub(super) fn register(registry: &MetricsRegistry) -> prometheus::Result<Arc<Mutex<Self>>> {
        let stats = Arc::<Mutex<Self>>::default();
        let [first, second, third, fourth] = std::array::from_fn(|_| stats.clone());
        registry.read(Kind::Gauge, &WARNINGS, &["kind", "role", "name"], move || {
            first.lock().warnings.clone()
        })?;
        registry.read(Kind::Gauge, &CLOCKS, &["role", "name"], move || {
            second.lock().clocks.clone()
        })?;
        registry.read(Kind::Gauge, &DISKS, &["role", "name", "disk"], move || {
            third.lock().disks.clone()
        })?;
        registry.read(Kind::Gauge, &EXPIRIES, &["role", "name"], move || {
            fourth.lock().expiries.clone()
        })?;
        Ok(stats)
    }

    pub(super) fn collect(survey: &HostSurvey, expiries: &[Expiry]) -> Self {
        let labels = |values: &[&str]| Vec::from_iter(values.iter().map(|&value| value.to_owned()));
        let mut stats = Self::default();
        for host in &survey.hosts {
            let (role, name) = (host.role.name(), host.name.as_str());
            let clock = host.clock_offset_ms.map(|offset| (labels(&[role, name]), offset));
            stats.clocks.extend(clock);
            for disk in &host.disks {
                stats
                    .disks
                    .push((labels(&[role, name, &disk.purpose]), disk.clone()));
            }
            if host.has_wrong_clock() || host.has_early_certificate {
                stats.warnings.push((labels(&["clock", role, name]), ()));
            }
            if !host.copy_hosts.is_empty() {
                stats.warnings.push((labels(&["copy", role, name]), ()));
            }
            let worst = host.disks.iter().map(|disk| disk.state).max();
            if let Some(state) = worst.filter(|&state| state != DiskState::Ok) {
                let kind = format!("disk_{}", state.name());
                stats.warnings.push((labels(&[&kind, role, name]), ()));
            }
        }
        for expiry in expiries {
            let (role, name) = (expiry.role, expiry.name.as_str());
            stats.expiries.push((labels(&[role, name]), expiry.at_unix_ms));
            if expiry.is_from_the_future(survey.clock_unix_ms) {
                stats.warnings.push((labels(&["clock", role, name]), ()));
            } else if expiry.needs_attention(survey.clock_unix_ms) {
                let has_expired = expiry.at_unix_ms <= survey.clock_unix_ms;
                let kind = if has_expired { "expired" } else { "expiring" };
                stats.warnings.push((labels(&[kind, role, name]), ()));
            }
        }
        stats
    }
}
