//! Metrics that every process has: its version and its resource usage.

use prometheus::core::{Collector, Desc};
use prometheus::process_collector::ProcessCollector;
use prometheus::proto::{Counter, MetricFamily};
use prometheus::{IntGauge, Opts};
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
    metrics.add_mixed(kind_of, ProcessMetrics(ProcessCollector::for_self()))
}

const CPU_SECONDS: &str = "process_cpu_seconds_total";

/// Reports the metrics of `ProcessCollector`, but with fractions of CPU seconds.
///
/// With whole seconds, `rate` would show spikes for processes that are mostly idle.
struct ProcessMetrics(ProcessCollector);

impl Collector for ProcessMetrics {
    fn desc(&self) -> Vec<&Desc> {
        self.0.desc()
    }

    fn collect(&self) -> Vec<MetricFamily> {
        let mut families = self.0.collect();
        let cpu = families.iter_mut().find(|family| family.name() == CPU_SECONDS);
        let metric = cpu.and_then(|family| family.mut_metric().first_mut());
        if let Some(metric) = metric {
            let mut counter = Counter::default();
            counter.set_value(cpu_seconds());
            metric.set_counter(counter);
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
