"""Overview dashboard: health of the whole cluster."""

from parts import (
    CRITICAL,
    HEALTHY,
    UTILIZATION,
    WARNING,
    Column,
    Query,
    build_dashboard,
    graph,
    link_to,
    or_zero,
    quantile,
    quantiles,
    rate,
    ratio,
    stat,
    table,
    utilization,
    variable,
)

# Label selectors.
PIPELINE = '{pipeline=~"$pipeline"}'
FAILED = '{pipeline=~"$pipeline",code=~"5..|408|429"}'
# Metrics.
REQUESTS = "mosec_gateway_requests_total"
DURATION = "mosec_gateway_request_seconds"
FIRING_ALERTS = 'ALERTS{alertname=~"Mosec.+",alertstate="firing"}'
ALERT_COLUMNS = {name: name.capitalize() for name in ("alertname", "severity", "pipeline", "stage", "instance")}
LINK_TO_PIPELINE = link_to("pipeline", "pipeline", "pipeline")
LINK_TO_NODE = link_to("node", "node", "instance")


def failed_share(by: str = "pipeline") -> str:
    """Returns the share of requests that failed."""
    requests = rate(REQUESTS, by, PIPELINE)
    return ratio(or_zero(rate(REQUESTS, by, FAILED), requests), requests)


def dashboard():
    return build_dashboard(
        "overview",
        "mosec / Overview",
        "Is the cluster healthy? If not, which pipeline, node or process has a problem?",
        [variable("pipeline", "label_values(mosec_gateway_requests_total, pipeline)", "Pipeline")],
        {"State": STATE, "Traffic": TRAFFIC, "Capacity": CAPACITY, "Tokens": TOKENS, "Processes": PROCESSES},
    )


STATE = [
    stat(
        "Leader",
        "Whether the control plane has a leader. Without a leader, requests are served but nothing can be deployed"
        " or changed.",
        "none",
        "max(mosec_control_plane_leader)",
        thresholds={float("-inf"): CRITICAL, 1: HEALTHY},
        texts={"0": "none", "1": "yes"},
    ),
    stat(
        "Processes down",
        "Processes that Prometheus cannot scrape.",
        "none",
        'count(up{job=~"mosec-.+"} == 0) or vector(0)',
        thresholds={1: CRITICAL},
    ),
    stat(
        "Nodes up",
        "Nodes whose agents are in contact with the control plane.",
        "none",
        'max(mosec_control_plane_nodes{state="up"})',
        thresholds={float("-inf"): CRITICAL, 1: HEALTHY},
    ),
    stat(
        "Nodes not up",
        "Nodes whose agents are unreachable.",
        "none",
        'sum(max by (state) (mosec_control_plane_nodes{state!="up"}))',
        thresholds={1: CRITICAL},
    ),
    stat(
        "Replicas ready", "Replicas that accept requests.", "none", 'max(mosec_control_plane_replicas{state="ready"})'
    ),
    stat(
        "Replicas not ready",
        "Replicas that are starting, failed, draining or not placed.",
        "none",
        'sum(max by (state) (mosec_control_plane_replicas{state!="ready"}))',
        thresholds={1: WARNING},
    ),
    stat("Pipelines deployed", "Number of deployed pipelines.", "none", "max(mosec_control_plane_pipelines)"),
    stat(
        "Alerts",
        "Number of firing alerts.",
        "none",
        f"count({FIRING_ALERTS}) or vector(0)",
        thresholds={1: CRITICAL},
    ),
]

TRAFFIC = [
    table(
        "Pipelines",
        "Current state of each pipeline. Click a name to open its dashboard. Budget burn shows how fast failures use up"
        " the error budget: at 1, the budget lasts exactly 30 days. Starting and draining workers are placed but not"
        " ready.",
        {"pipeline": "Pipeline"},
        [
            Column("Requests", rate(REQUESTS, "pipeline", PIPELINE), "reqps", decimals=1),
            Column("Failed", failed_share(), "percentunit", {0.001: WARNING, 0.01: CRITICAL}, decimals=2),
            Column(
                "Budget burn, 1 h",
                f"max by (pipeline) (mosec:gateway_error_budget:burn_rate1h{PIPELINE})",
                "none",
                {1: WARNING, 14.4: CRITICAL},
                decimals=1,
            ),
            Column("p50", quantile(0.5, DURATION, "pipeline", PIPELINE), "s"),
            Column("p99", quantile(0.99, DURATION, "pipeline", PIPELINE), "s"),
            Column("Queued", f"sum by (pipeline) (mosec_dispatch_queue_requests{PIPELINE})", "none"),
            Column("Workers ready", f"sum by (pipeline) (mosec_agent_ready_workers{PIPELINE})", "none"),
            Column("Workers placed", f"sum by (pipeline) (mosec_agent_workers{PIPELINE})", "none"),
        ],
        link=("pipeline", "pipeline", "pipeline"),
    ),
    graph(
        "Requests",
        "Completed requests per second, by pipeline.",
        "reqps",
        Query(rate(REQUESTS, "pipeline", PIPELINE), "{{pipeline}}"),
        links=[LINK_TO_PIPELINE],
    ),
    graph(
        "Failed requests",
        "Share of requests that failed with 5xx, 408 or 429. The line shows the limit of the service level objective.",
        "percentunit",
        Query(failed_share(), "{{pipeline}}"),
        thresholds={0.001: CRITICAL},
        links=[LINK_TO_PIPELINE],
    ),
    graph(
        "Latency",
        "Time from arrival to response of successful requests: median (p50) and 99th percentile (p99).",
        "s",
        *quantiles(DURATION, "pipeline", PIPELINE, "{{pipeline}}"),
        links=[LINK_TO_PIPELINE],
    ),
]

CAPACITY = [
    graph(
        "Queue fill",
        "Waiting requests, in the queue or at busy replicas, as a share of the stage's capacity. At 100 %, the first"
        " stage rejects requests with 429, and later stages slow down the stages before them.",
        "percentunit",
        Query(
            f"sum by (pipeline, stage) (mosec_dispatch_queue_used_requests{PIPELINE})"
            f" / (sum by (pipeline, stage) (mosec_dispatch_queue_limit_requests{PIPELINE}) > 0)",
            "{{pipeline}}/{{stage}}",
        ),
        thresholds={0.8: CRITICAL},
        maximum=1,
        links=[LINK_TO_PIPELINE],
    ),
    graph(
        "Worker utilization",
        UTILIZATION,
        "percentunit",
        Query(utilization("pipeline, stage", PIPELINE), "{{pipeline}}/{{stage}}"),
        thresholds={0.9: WARNING},
        links=[LINK_TO_PIPELINE],
    ),
    graph(
        "Rejected requests",
        "Requests per second that were rejected before they were queued, by reason.",
        "reqps",
        Query(rate("mosec_gateway_rejected_total", "pipeline, reason", PIPELINE), "{{pipeline}} {{reason}}"),
        stacked=True,
        links=[LINK_TO_PIPELINE],
    ),
]

TOKENS = [
    graph(
        "Tokens by model",
        "Input and output tokens per second on the routes with models of all pipelines.",
        "ops",
        Query(rate("mosec_gateway_tokens_total", "model, kind", ""), "{{model}} {{kind}}"),
    ),
    graph(
        "Tokens by key",
        "Input and output tokens per second of each API key. Lines without a name are for requests without a key.",
        "ops",
        Query(rate("mosec_gateway_tokens_total", "key, kind", ""), "{{key}} {{kind}}"),
    ),
    graph(
        "Responses without usage",
        "Responses per second whose tokens are not counted, such as streams without include_usage.",
        "reqps",
        Query(rate("mosec_gateway_usage_missing_total", "model", ""), "{{model}}"),
    ),
]

PROCESSES = [
    graph(
        "CPU",
        "CPU cores used by each process, without its workers.",
        "none",
        Query('rate(process_cpu_seconds_total{job=~"mosec-.+"}[$__rate_interval])', "{{instance}} ({{job}})"),
        links=[LINK_TO_NODE],
    ),
    graph(
        "Memory",
        "Resident memory of each process, without its workers.",
        "bytes",
        Query('process_resident_memory_bytes{job=~"mosec-.+"}', "{{instance}} ({{job}})"),
        links=[LINK_TO_NODE],
    ),
    graph(
        "Connections",
        "Open client connections of each gateway.",
        "none",
        Query("mosec_gateway_connections", "{{instance}}"),
    ),
    graph(
        "Bodies in memory",
        "Memory for request and response bodies in each gateway. At its limit, the gateway rejects new requests.",
        "bytes",
        Query("mosec_gateway_body_bytes", "{{instance}}"),
    ),
    table(
        "Builds",
        "Running versions. During an update, there are several.",
        {"process": "Process", "version": "Version"},
        [Column("Processes", "count by (process, version) (mosec_build_info)", "none")],
        width=8,
    ),
    table(
        "Firing alerts",
        "See docs/guides/monitor.md for the first steps for each alert.",
        ALERT_COLUMNS,
        [
            Column(
                "Firing",
                f"count by ({', '.join(ALERT_COLUMNS)}) ({FIRING_ALERTS})",
                "none",
            )
        ],
        width=8,
    ),
]
