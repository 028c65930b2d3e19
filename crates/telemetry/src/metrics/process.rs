//! Metrics that every process has: its version and its resource usage.

use std::sync::OnceLock;

use mosec_os::host;
use prometheus::core::{Collector, Desc};
use prometheus::proto::MetricFamily;
use prometheus::{Counter, IntGauge, Opts};
use rustix::process::{Resource, getrlimit};
use rustix::time::{ClockId, clock_gettime};

use crate::metrics::certificate::describe_identity;
use crate::metrics::registry::{Kind, MetricDescription, MetricsRegistry};

/// Registers `mosec_build_info` and the standard `process_*` metrics.
///
/// `process` is the component: `gateway`, `agent`, `control-plane` or `server`.
pub fn register_process(metrics: &MetricsRegistry, process: &str) -> prometheus::Result<()> {
    let build = Opts::new(
        "mosec_build_info",
        "Version and component of this process. Always 1.",
    )
    .const_label("version", env!("CARGO_PKG_VERSION"))
    .const_label("process", process);
    metrics.add(Kind::Gauge, IntGauge::with_opts(build)?)?.set(1);
    let cpu = Counter::new(CPU_SECONDS, "Total user and system CPU time spent in seconds.")?;
    let gauges = GAUGES.into_iter().map(|(name, help)| IntGauge::new(name, help));
    let gauges = gauges.collect::<Result<_, _>>()?;
    metrics.add_mixed(kind_of, ProcessMetrics { cpu, gauges })
}

const CPU_SECONDS: &str = "process_cpu_seconds_total";
const GAUGES: [(&str, &str); 6] = [
    ("process_open_fds", "Number of open file descriptors."),
    ("process_max_fds", "Maximum number of open file descriptors."),
    ("process_virtual_memory_bytes", "Virtual memory size in bytes."),
    ("process_resident_memory_bytes", "Resident memory size in bytes."),
    (
        "process_start_time_seconds",
        "Start time of the process since unix epoch in seconds.",
    ),
    ("process_threads", "Number of OS threads in the process."),
];

/// Replaces the collector of the `prometheus` crate, which needs Linux, and counts only whole CPU seconds.
struct ProcessMetrics {
    cpu: Counter,
    gauges: Vec<IntGauge>,
}

impl Collector for ProcessMetrics {
    fn desc(&self) -> Vec<&Desc> {
        let gauges = self.gauges.iter().flat_map(Collector::desc);
        self.cpu.desc().into_iter().chain(gauges).collect()
    }

    fn collect(&self) -> Vec<MetricFamily> {
        let mut families = self.cpu.collect();
        let mut seconds = prometheus::proto::Counter::default();
        seconds.set_value(cpu_seconds());
        families[0].mut_metric()[0].set_counter(seconds);
        let Some(own) = host::own_usage() else {
            return families;
        };
        let max_files = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
        // The kernel derives the start from the clock, whose corrections must not look like restarts.
        static STARTED_AT: OnceLock<u64> = OnceLock::new();
        let started_at = *STARTED_AT.get_or_init(|| own.started_at);
        let values = [
            own.open_files,
            max_files,
            own.virtual_bytes,
            own.resident_bytes,
            started_at,
            own.threads,
        ];
        for (gauge, value) in self.gauges.iter().zip(values) {
            gauge.set(value.try_into().unwrap_or(i64::MAX));
            families.extend(gauge.collect());
        }
        families
    }
}

/// Returns the user and system CPU time of this process.
fn cpu_seconds() -> f64 {
    let time = clock_gettime(ClockId::ProcessCPUTime);
    time.tv_sec as f64 + time.tv_nsec as f64 / 1e9
}

/// Returns the descriptions of the metrics that every process has.
pub fn describe_process_metrics() -> prometheus::Result<Vec<MetricDescription>> {
    let metrics = MetricsRegistry::default();
    register_process(&metrics, "gateway")?;
    describe_identity(&metrics)?;
    Ok(metrics.described())
}

fn kind_of(name: &str) -> Kind {
    match name.ends_with("_total") {
        true => Kind::Counter,
        false => Kind::Gauge,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::metrics::render::render;

    #[test]
    fn processes_report_their_version_and_usage() {
        let metrics = MetricsRegistry::default();
        register_process(&metrics, "agent").unwrap();
        let text = render(&[&metrics]);
        let build = concat!(
            "mosec_build_info{process=\"agent\",version=\"",
            env!("CARGO_PKG_VERSION"),
            "\"} 1\n"
        );
        assert!(text.contains(build), "{text}");
        let value = |name: &str| {
            let line = text
                .lines()
                .find_map(|line| line.strip_prefix(&format!("{name} ")));
            line.map(|value| value.parse::<f64>().unwrap())
        };
        for name in [
            "resident_memory_bytes",
            "open_fds",
            "max_fds",
            "start_time_seconds",
            "threads",
        ] {
            assert!(value(&format!("process_{name}")).unwrap() > 0.0, "{name}: {text}");
        }
        let seconds = value(CPU_SECONDS).unwrap();
        assert!(seconds > 0.0 && seconds <= cpu_seconds(), "{text}");
    }

    #[test]
    fn all_reported_metrics_are_described() {
        let metrics = MetricsRegistry::default();
        register_process(&metrics, "agent").unwrap();
        let text = render(&[&metrics]);
        let described = metrics.described();
        assert_eq!(text.matches("# TYPE ").count(), described.len());
        for family in described {
            let (name, kind) = (family.name, family.kind.name());
            assert!(text.contains(&format!("# TYPE {name} {kind}\n")), "{name} {text}");
        }
    }
}
