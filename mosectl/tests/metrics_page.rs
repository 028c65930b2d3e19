//! Checks that `docs/reference/metrics.md` matches the metrics in the code. `MOSEC_WRITE_DOCS=1` updates the page.
#![allow(clippy::unwrap_used)] // Clippy does not recognize helper functions of tests.

use std::collections::HashSet;
use std::fmt::Write as _;

use mosec_telemetry::MetricDescription;

/// Section of the page: a process, its introduction and its metrics.
struct Process {
    name: &'static str,
    text: &'static str,
    described: fn() -> prometheus::Result<Vec<MetricDescription>>,
}

const PROCESSES: [Process; 4] = [
    Process {
        name: "Every process",
        text: "The label `process` is `gateway`, `agent` or `control-plane`, or `server` for `python server.py`. A `server` process has no certificate.",
        described: mosec_telemetry::describe_process_metrics,
    },
    Process {
        name: "Gateway",
        text: "Available at `/metrics` on the HTTP port, or on the address of `--admin`. `mosec_dispatch_*` cover the first stage of each route, because its queue is in the \
           gateway.",
        described: mosec_gateway::describe_metrics,
    },
    Process {
        name: "Node agent",
        text: "Available at `/metrics` on the address of `--admin`. An agent also has the gateway's `mosec_dispatch_*` and `mosec_link_*`, for the later stages that receive their requests from workers on this node.",
        described: mosec_node_agent::describe_metrics,
    },
    Process {
        name: "Control plane",
        text: "Available at `/metrics` on the address of `--admin` of each member. Only the leader reports some of these metrics.",
        described: mosec_control_plane::describe_metrics,
    },
];

const HEAD: &str = "\
# Metrics

This page lists the Prometheus metrics of each process. To collect and display them, see [Monitor a cluster](../guides/monitor.md). To check that a process
provides them, run `curl http://HOST:PORT/metrics`.

A metric without a value is left out of the response. Metrics of a pipeline disappear when its last revision is removed, except
`mosec_service_throughput_total`. Metrics with the prefix `mosec_service` are [those of MOSEC](http.md#mosec-metrics); `--namespace` changes this
prefix. The label `node` names a node to which a connection is open.

This page is generated from the code with `MOSEC_WRITE_DOCS=1 cargo test -p mosectl --test metrics_page`.
";

const TAIL: &str = "
## Workers

An agent includes the metrics that its workers have in the default registry of `prometheus_client`. See [Add your own metrics](../guides/monitor.md#add-your-own-metrics).

| Subject | Rule |
|---|---|
| Labels | Each time series gets `pipeline`, `revision`, `stage` and `replica`. If it already has such a label, that one gets the prefix `exported_`. |
| Names | They stay the same. Names of the agent or of Prometheus, such as `up`, `process_open_fds` and `mosec_*`, get the prefix `worker_`. |
| Types | If stages or engines use one name with different types, all its time series appear without a type. Queries are not affected. |
| Delay | About a second. Large pages are sent less often, at least once a minute. Native code that holds the GIL delays them. |
| Restarts | A `Counter`, `Histogram` or `Summary` continues when a process is replaced. A crash loses the counts since the last page. Other metrics start again. All disappear with their replica. |
| Limits | 10,000 time series and 2 MiB for each worker. The largest metrics are left out, and so are collectors that raise an exception. The worker logs one warning for each. |
| Left out | Other registries, child processes, `_created`, exemplars, and the library's own metrics `python_*` and `process_*`. |
| Own server | `start_http_server` and the multiprocess mode work as without this feature. The agent shows the values of each worker itself. |
| Custom collectors | A thread calls them for each page. If that is unwanted, register them in a `CollectorRegistry` of your own. |

## Engines

An agent reads `/metrics` of each of its [engines](../guides/engines.md) every 5 seconds, and includes the result in its own page. llama.cpp needs `--metrics`.

| Subject | Rule |
|---|---|
| Labels | As for workers. |
| Names | They stay the same. Only `up`, names of the agent, and names that start with `mosec`, `process_` or `scrape_` get the prefix `engine_`. |
| Limits | If a page takes more than 5 seconds or exceeds 2 MiB, it is left out, and the agent logs one warning. Only the first 10,000 valid time series are used. |
| No metrics | After status 404, 405 or 501, the agent does not ask again until the engine restarts. |

## Embedded server

`python server.py` provides the metrics of a gateway, an agent, its workers and its engines at `/metrics`. Its pipeline is named `local`, and its revision is 1.

## Local cluster

`mosectl up` provides the metrics of its gateway, agents, workers and engines at `/metrics`. Those of an agent also have the label `agent`, such as `node-1`.
";

fn render_page() -> String {
    let mut page = HEAD.to_owned();
    let mut shared_rows = HashSet::new();
    for process in PROCESSES {
        write!(page, "\n## {}\n\n{}\n\n", process.name, process.text).unwrap();
        page.push_str("| Name | Kind | Labels | Meaning |\n|---|---|---|---|\n");
        for MetricDescription {
            name,
            kind,
            help,
            labels,
        } in families(&process)
        {
            let labels: Vec<_> = labels.iter().map(|label| format!("`{label}`")).collect();
            let (kind, labels) = (kind.name(), labels.join(", "));
            let row = format!("| `{name}` | {kind} | {labels} | {help} |\n");
            // Gateways and agents share these metrics, so the page lists them once.
            let is_shared = name.starts_with("mosec_dispatch_") || name.starts_with("mosec_link_");
            if !is_shared || shared_rows.insert(row.clone()) {
                page.push_str(&row);
            }
        }
    }
    page + TAIL
}

/// Returns each metric once, even if several parts of the process register it.
fn families(process: &Process) -> Vec<MetricDescription> {
    let mut families = (process.described)().unwrap();
    families.sort_by(|one, other| one.name.cmp(&other.name));
    families.dedup_by(|one, other| one.name == other.name);
    families
}

#[test]
fn the_page_matches_the_code() {
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/reference/metrics.md");
    if std::env::var_os("MOSEC_WRITE_DOCS").is_some() {
        std::fs::write(path, render_page()).unwrap();
    }
    let committed = std::fs::read_to_string(path).unwrap_or_default();
    assert!(
        committed == render_page(),
        "docs/reference/metrics.md is outdated: run `MOSEC_WRITE_DOCS=1 cargo test -p mosectl --test metrics_page`"
    );
}

#[test]
fn our_metrics_are_described_in_sentences() {
    // The texts of MOSEC's metrics must not change.
    let is_ours = |family: &MetricDescription| !family.name.starts_with("mosec_service_");
    for family in PROCESSES.iter().flat_map(families).filter(is_ours) {
        let MetricDescription { name, help, .. } = family;
        let starts_with_capital = help.starts_with(|first: char| first.is_uppercase());
        assert!(starts_with_capital && help.ends_with('.'), "{name}: {help}");
        assert!(!help.contains(['|', '\n']), "{name}: {help}");
    }
}
