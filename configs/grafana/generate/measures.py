"""Expressions and panels that several dashboards show, each for its own selection of time series."""

from collections.abc import Iterable

from grafana_foundation_sdk.builders import dashboard as builders
from grafana_foundation_sdk.builders import stat as stat_builders
from grafana_foundation_sdk.builders import timeseries
from parts import CRITICAL, HEALTHY, WARNING, Query, graph, increase, or_zero, quantiles, rate, ratio, stat

# Metrics.
REQUESTS = "mosec_gateway_requests_total"
DURATION = "mosec_gateway_request_seconds"
DISK_USED = "mosec_control_plane_disk_used_ratio"
CLOCK_OFFSET = "mosec_control_plane_clock_offset_seconds"
EXPIRY = "mosec_control_plane_expiry_timestamp_seconds"
# Label selectors.
PIPELINE = '{pipeline=~"$pipeline"}'
FAILED = '{pipeline=~"$pipeline",code=~"5..|408|429"}'
# Thresholds.
FAILED_COLORS = {0.001: WARNING, 0.01: CRITICAL}
DISK_COLORS = {0.9: WARNING, 0.95: CRITICAL}
CLOCK_COLORS = {10: WARNING}
EXPIRY_COLORS = {float("-inf"): CRITICAL, 2: WARNING, 14: HEALTHY}
# Grafana's units of time would show 89 days as two months, or as 12.7 weeks.
DAYS = "suffix: days"

Links = Iterable[builders.DashboardLink]


def days_until(timestamp: str) -> str:
    return f"({timestamp} - time()) / 86400"


def failed_share(by: str = "pipeline") -> str:
    """Returns the share of requests that failed."""
    requests = rate(REQUESTS, by, PIPELINE)
    return ratio(or_zero(rate(REQUESTS, by, FAILED), requests), requests)


def queue_fill(selector: str) -> str:
    """Returns the used share of the fullest queue of each stage. Each gateway and agent has its own queue."""
    used, limit = (f"mosec_dispatch_queue_{name}_requests{selector}" for name in ("used", "limit"))
    return f"max by (pipeline, stage) ({ratio(used, limit)})"


def utilization(by: str, selector: str) -> str:
    busy, available = (rate(f"mosec_agent_{name}_seconds_total", by, selector) for name in ("busy", "available"))
    return ratio(busy, available)


def failing_replicas(selector: str) -> str:
    """Returns the failing replicas of each stage on each node."""
    return f"(mosec_agent_failing_workers{selector} + mosec_agent_flaky_workers{selector})"


def request_stats() -> list[stat_builders.Panel]:
    requests, failed = (f"sum(rate({REQUESTS}{selector}[$__rate_interval]))" for selector in (PIPELINE, FAILED))
    return [
        stat("Requests", "Completed requests and jobs per second.", "reqps", requests, decimals=1),
        stat(
            "Failed",
            "Share of requests that failed with 5xx, 408 or 429.",
            "percentunit",
            ratio(or_zero(failed, requests), requests),
            thresholds=FAILED_COLORS,
            decimals=2,
        ),
    ]


def rejected_requests_graph(links: Links = ()) -> timeseries.Panel:
    return graph(
        "Rejected requests",
        "Requests per second that were rejected before they were queued, such as for a full queue or an invalid key.",
        "reqps",
        Query(rate("mosec_gateway_rejected_total", "pipeline, reason", PIPELINE), "{{pipeline}} {{reason}}"),
        stacked=True,
        links=links,
        width=6,
    )


def queue_fill_graph(selector: str, links: Links = ()) -> timeseries.Panel:
    return graph(
        "Queue fill",
        "Waiting requests as a share of the stage's capacity, at the gateway or agent with the fullest queue. At 100 %,"
        " the first stage rejects requests with 429, and later stages slow down the stages before them.",
        "percentunit",
        Query(queue_fill(selector), "{{pipeline}}/{{stage}}"),
        thresholds={0.8: CRITICAL},
        maximum=1,
        links=links,
    )


def utilization_graph(by: str, selector: str, legend: str, links: Links = ()) -> timeseries.Panel:
    return graph(
        "Worker utilization",
        "Share of time in which ready workers process batches. For engines, generators and steps, share of their"
        " concurrent requests that is in use. Near 100 %, the stage needs more replicas.",
        "percentunit",
        Query(utilization(by, selector), legend),
        thresholds={0.9: WARNING},
        maximum=1,
        links=links,
    )


def worker_time_graph(by: str, selector: str, legend: str, links: Links = ()) -> timeseries.Panel:
    return graph(
        "Worker time",
        "Time that a worker needs for a batch. The scale is logarithmic.",
        "s",
        *quantiles("mosec_agent_worker_seconds", by, selector, legend),
        logarithmic=True,
        links=links,
    )


def worker_memory_graph(by: str, selector: str, legend: str, links: Links = ()) -> timeseries.Panel:
    return graph(
        "Worker memory",
        "Private memory of the largest worker of each stage, with its child processes. A leak shows as a rising line.",
        "bytes",
        Query(f"max by ({by}) (mosec_agent_worker_memory_bytes{selector})", legend),
        links=links,
    )


def workers_graph(by: str, selector: str, legend: str, links: Links = ()) -> timeseries.Panel:
    ready, placed = (f"sum by ({by}) (mosec_agent_{name}{selector})" for name in ("ready_workers", "workers"))
    return graph(
        "Workers",
        "Ready workers, and those that are starting, crashed or draining.",
        "none",
        Query(ready, legend, keep_zero=True),
        Query(f"{placed} - {ready}", f"{legend} not ready"),
        # Stages often have equal numbers, whose lines would hide each other.
        stacked=True,
        decimals=0,
        links=links,
    )


def worker_faults_graph(selector: str, links: Links = ()) -> timeseries.Panel:
    by, legend = "instance, pipeline, stage", "{{instance}} {{pipeline}}/{{stage}}"
    return graph(
        "Failing, hung and restarted workers",
        "Workers that fail far more requests than the others now, and those that hung or restarted within ten minutes.",
        "none",
        Query(f"sum by ({by}) {failing_replicas(selector)}", f"{legend} failing"),
        Query(increase("mosec_agent_hung_workers_total", by, selector, "10m"), f"{legend} hung"),
        Query(increase("mosec_agent_worker_restarts_total", by, selector, "10m"), f"{legend} restarted"),
        decimals=0,
        links=links,
    )


def process_graphs(selector: str) -> list[timeseries.Panel]:
    return [
        graph(
            "CPU",
            "CPU cores used by each process, without its workers.",
            "count:cores",
            Query(f"rate(process_cpu_seconds_total{selector}[$__rate_interval])", "{{instance}}"),
        ),
        graph(
            "Memory",
            "Resident memory of each process, without its workers.",
            "bytes",
            Query(f"process_resident_memory_bytes{selector}", "{{instance}}"),
        ),
    ]


def disks_graph(selector: str) -> timeseries.Panel:
    return graph(
        "Disks",
        "Used share of each disk: of its space or of its inodes, whichever is larger.",
        "percentunit",
        Query(f"max by (name, disk) ({DISK_USED}{selector})", "{{name}} {{disk}}"),
        thresholds={0.9: CRITICAL},
        maximum=1,
    )
