//! Measures the memory and processor time of workers, including their child processes.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::time::{Duration, Instant};

use mosec_os::host;
use mosec_os::host::TICKS_PER_SECOND;
use mosec_telemetry::{Gauges, Kind, LabeledMetric, MetricsRegistry, saturating_i64};
use mosec_types::{StageKey, WorkerUsage};
use parking_lot::Mutex;
use prometheus::{Counter, Opts};
use rustix::process::Pid;

/// Steps between measurements. One takes about 20 µs for each process of the host, of which there may be thousands.
const USUAL_STEPS: u32 = 5;
/// Generations of a container's processes that are measured.
const MAX_DEPTH: usize = 32;
/// Time between two questions to the [`Schedule`].
pub(crate) const SCHEDULE_STEP: Duration = Duration::from_secs(1);

/// Decides when workers are measured. If a stage gets requests after a pause, its last measurement shows an idle worker.
/// Two early ones then replace it, of which the second covers only the time with requests.
#[derive(Default)]
pub(crate) struct Schedule {
    active: BTreeSet<StageKey>,
    steps_left: u32,
}

impl Schedule {
    /// `active`: the stages with recent requests.
    pub(crate) fn is_due(&mut self, active: BTreeSet<StageKey>) -> bool {
        let has_new_load = !active.is_subset(&self.active);
        let is_due = has_new_load || self.steps_left == 0;
        self.active = active;
        self.steps_left = if has_new_load {
            0
        } else {
            self.steps_left.checked_sub(1).unwrap_or(USUAL_STEPS - 1)
        };
        is_due
    }
}

/// Resources that the processes of one group use. Each worker has its own process group, whose ID is the worker's process
/// ID.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
struct Total {
    memory_bytes: u64,
    cpu_ticks: u64,
}

/// Measures workers regularly. Calculates their processor usage from the difference to the last measurement.
#[derive(Default)]
pub(crate) struct Meter {
    /// By process group: the processor time until the last measurement.
    last: BTreeMap<u32, u64>,
    measured_at: Option<Instant>,
    /// For the first process of each container, the group for which it and its descendants count.
    pub(crate) containers: BTreeMap<u32, u32>,
}

/// Resources that a worker and its child processes use.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) struct Measured {
    pub(crate) usage: WorkerUsage,
    /// Processor time since the last measurement.
    pub(crate) cpu_seconds: f64,
}

impl Meter {
    /// Measures the processes of these groups. This asks about all processes of the host, so it blocks for a while.
    pub(crate) fn measure(&mut self, groups: &BTreeSet<u32>) -> BTreeMap<u32, Measured> {
        self.compare(read_totals(groups, &self.containers), Instant::now())
    }

    fn compare(&mut self, totals: BTreeMap<u32, Total>, now: Instant) -> BTreeMap<u32, Measured> {
        let since = self.measured_at.replace(now);
        let measured = totals.iter().map(|(&group, total)| {
            // A new process has used all its time since the last measurement.
            let ticks = self.last.get(&group).copied().unwrap_or(0);
            let (since, ticks) = since.map_or((now, total.cpu_ticks), |since| (since, ticks));
            // The total decreases if a child process ends and its parent does not wait for it.
            let cpu_seconds = total.cpu_ticks.saturating_sub(ticks) as f64 / TICKS_PER_SECOND as f64;
            let elapsed = now.saturating_duration_since(since).as_secs_f64();
            let cpu_percent = if elapsed > 0.0 {
                cpu_seconds / elapsed * 100.0
            } else {
                0.0
            };
            let usage = WorkerUsage {
                memory_bytes: total.memory_bytes,
                cpu_percent: cpu_percent.round() as u32,
            };
            (group, Measured { usage, cpu_seconds })
        });
        let measured = measured.collect();
        self.last = totals
            .into_iter()
            .map(|(group, total)| (group, total.cpu_ticks))
            .collect();
        measured
    }
}

/// Returns the resources of each process group.
fn read_totals(groups: &BTreeSet<u32>, containers: &BTreeMap<u32, u32>) -> BTreeMap<u32, Total> {
    let processes = Vec::from_iter(host::pids().into_iter().filter_map(host::process));
    let parents: HashMap<_, _> = processes
        .iter()
        .filter(|_| !containers.is_empty())
        .map(|it| (it.pid.as_raw_pid(), it.parent))
        .collect();
    let mut totals = BTreeMap::new();
    for process in &processes {
        // The list is not read at one moment, so it could have a cycle.
        let ancestors =
            std::iter::successors(Some(process.pid.as_raw_pid()), |pid| parents.get(pid).copied());
        let of_container = ancestors
            .take(MAX_DEPTH)
            .find_map(|pid| containers.get(&pid.cast_unsigned()));
        let group = of_container.map_or(process.group.cast_unsigned(), |&group| group);
        // A process may end at any time.
        if groups.contains(&group)
            && let Some(usage) = host::usage(process.pid)
        {
            let total: &mut Total = totals.entry(group).or_default();
            total.cpu_ticks += usage.cpu_ticks;
            total.memory_bytes += usage.private_bytes;
        }
    }
    totals
}

/// Returns the private memory of a process, or 0 if it has ended.
pub(crate) fn private_bytes(pid: u32) -> u64 {
    let usage = Pid::from_raw(pid.cast_signed()).and_then(host::usage);
    usage.map_or(0, |usage| usage.private_bytes)
}

/// Metrics of the resources that each worker uses.
pub(crate) struct UsageMetrics {
    /// Labels of the workers that have metrics.
    known: Mutex<BTreeSet<WorkerLabels>>,
    memory_bytes: Gauges,
    cpu_seconds: LabeledMetric<Counter>,
}

/// Pipeline, stage, and the worker's number in the stage.
pub(crate) type WorkerLabels = [String; 3];

impl UsageMetrics {
    pub(crate) fn new(registry: &MetricsRegistry) -> prometheus::Result<Self> {
        let labels = ["pipeline", "stage", "worker"];
        let cpu_seconds = Opts::new(
            "mosec_agent_worker_cpu_seconds_total",
            "CPU time used by a worker and its child processes.",
        );
        Ok(Self {
            known: Mutex::default(),
            memory_bytes: registry.gauges(
                "mosec_agent_worker_memory_bytes",
                "Private memory of a worker and its child processes, without files and shared memory.",
                &labels,
            )?,
            cpu_seconds: registry.add(Kind::Counter, LabeledMetric::new(cpu_seconds, &labels)?)?,
        })
    }

    /// Sets the metrics of the workers that run, and removes those of others.
    pub(crate) fn set(&self, workers: impl Iterator<Item = (WorkerLabels, Measured)>) {
        // Two revisions of a pipeline may have workers with the same number.
        let mut sums: HashMap<WorkerLabels, (u64, f64)> = HashMap::new();
        for (labels, measured) in workers {
            let (memory, cpu) = sums.entry(labels).or_default();
            *memory += measured.usage.memory_bytes;
            *cpu += measured.cpu_seconds;
        }
        let mut known = self.known.lock();
        for labels in known.iter().filter(|labels| !sums.contains_key(*labels)) {
            let labels = labels.each_ref().map(String::as_str);
            self.memory_bytes.remove(&labels);
            self.cpu_seconds.remove(&labels);
        }
        for (labels, (memory, cpu)) in &sums {
            let labels = labels.each_ref().map(String::as_str);
            self.memory_bytes
                .with_label_values(&labels)
                .set(saturating_i64(*memory));
            self.cpu_seconds.with_label_values(&labels).inc_by(*cpu);
        }
        *known = sums.into_keys().collect();
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::process::CommandExt as _;
    use std::process::{Command, Stdio};

    use super::*;

    #[test]
    fn processor_usage_is_calculated_from_two_measurements() {
        let began = Instant::now();
        let mut meter = Meter::default();
        let mut measure = |seconds, cpu_ticks| {
            let total = Total {
                memory_bytes: 1,
                cpu_ticks,
            };
            let measured = meter.compare(BTreeMap::from([(7, total)]), began + Duration::from_secs(seconds));
            (measured[&7].usage.cpu_percent, measured[&7].cpu_seconds)
        };
        assert_eq!(measure(0, 500), (0, 0.0), "this is the first measurement");
        assert_eq!(measure(2, 800), (150, 3.0));
        assert_eq!(measure(3, 700), (0, 0.0), "a child process has ended");
    }

    #[test]
    fn a_new_busy_worker_is_not_reported_as_idle() {
        let (mut meter, began) = (Meter::default(), Instant::now());
        meter.compare(BTreeMap::new(), began);
        let total = Total {
            memory_bytes: 1,
            cpu_ticks: 400,
        };
        let measured = meter.compare([(7, total)].into(), began + Duration::from_secs(5));
        assert_eq!(measured[&7].usage.cpu_percent, 80);
    }

    #[test]
    fn workers_are_measured_early_when_their_load_begins() {
        let stage = StageKey {
            revision: mosec_types::Revision(1),
            stage: mosec_types::StageIndex(0),
        };
        let mut schedule = Schedule::default();
        let due = (0..15).filter(|&step| schedule.is_due((step >= 7).then_some(stage).into_iter().collect()));
        assert_eq!(Vec::from_iter(due), [0, 5, 7, 8, 13]);
    }

    #[test]
    fn the_memory_of_child_processes_is_included() {
        let script = "head -c 50000000 /dev/zero | tail -c 50000000 & tail -f /dev/null";
        let mut child = Command::new("sh")
            .args(["-c", script])
            .stdout(Stdio::null())
            .process_group(0)
            .spawn()
            .unwrap();
        let groups = BTreeSet::from([child.id()]);
        let began = Instant::now();
        // `tail` keeps its input in memory until the input ends.
        while read_totals(&groups, &BTreeMap::new())
            .get(&child.id())
            .is_none_or(|total| total.memory_bytes == 0)
        {
            assert!(began.elapsed() < Duration::from_secs(20));
            std::thread::yield_now();
        }
        let group = i32::try_from(child.id())
            .ok()
            .and_then(rustix::process::Pid::from_raw);
        rustix::process::kill_process_group(group.unwrap(), rustix::process::Signal::KILL).unwrap();
        child.wait().unwrap();
    }
}
