"""Overview dashboard: health of the whole cluster."""

import measures
from measures import CLOCK_OFFSET, DAYS, DISK_USED, DURATION, EXPIRY, PIPELINE, REQUESTS, days_until, failed_share
from parts import (
    CRITICAL,
    ENDED,
    HEALTHY,
    WARNING,
    Column,
    Query,
    State,
    build_dashboard,
    copy_label,
    graph,
    link_to,
    quantile,
    quantiles,
    rate,
    ratio,
    stat,
    state_column,
    table,
    variable,
)

PROCESS = '{job=~"mosec-.+"}'
# The other roles are those of identities without a host, such as users.
HOST = '{role=~"agent|gateway|control-plane"}'
CLOCK_ERROR = f"round(max by (name) (abs({CLOCK_OFFSET})))"
BY_STAGE, STAGE_NAME = "pipeline, stage", "{{pipeline}}/{{stage}}"
LINKS = [link_to("pipeline", "pipeline", "pipeline")]
# With the height of the figures, the tables end at 720 pixels, which fits on the screen of a laptop.
ALERTS_WIDTH, PIPELINES_HEIGHT, HOSTS_HEIGHT = 11, 9, 7


def dashboard():
    return build_dashboard(
        "overview",
        "mosec / Overview",
        "Is the cluster healthy? If not, which pipeline, node or process has a problem?",
        [variable("pipeline", "label_values(mosec_gateway_requests_total, pipeline)", "Pipeline")],
        {
            "": [*FIGURES, ALERTS, PIPELINES, HOSTS],
            "Traffic": TRAFFIC,
            "Capacity": CAPACITY,
            "Refusals": REFUSALS,
            "Tokens": TOKENS,
            "Processes and disks": PROCESSES,
        },
    )


def alerts(matchers: str = "") -> str:
    """Returns the alerts with the name of their host or identity as the label `instance`."""
    return copy_label(copy_label(f'ALERTS{{alertname=~"Mosec.+"{matchers}}}', "node", "instance"), "name", "instance")


def warning(kind: str) -> str:
    return f"mosec_control_plane_warning{HOST}".replace("}", f',kind="{kind}"}}')


FIGURES = [
    stat(
        "Firing alerts",
        "Number of firing alerts.",
        "none",
        'count(ALERTS{alertname=~"Mosec.+",alertstate="firing"}) or vector(0)',
        thresholds={1: CRITICAL},
    ),
    stat(
        "Leader",
        "Whether the control plane has a leader. Without a leader, requests are served but nothing can be deployed"
        " or changed.",
        "none",
        "max(mosec_control_plane_leader) or vector(0)",
        thresholds={float("-inf"): CRITICAL, 1: HEALTHY},
        texts={"0": "none", "1": "yes"},
    ),
    stat(
        "Processes down",
        "Processes that Prometheus cannot scrape.",
        "none",
        f"count(up{PROCESS} == 0) or vector(0)",
        thresholds={1: CRITICAL},
    ),
    stat(
        "Nodes up",
        "Nodes whose agents are in contact with the control plane.",
        "none",
        'max(mosec_control_plane_nodes{state="up"})',
    ),
    stat(
        "Replicas ready", "Replicas that accept requests.", "none", 'max(mosec_control_plane_replicas{state="ready"})'
    ),
    stat(
        "Not ready",
        "Replicas that are starting, failed, draining or not placed.",
        "none",
        'sum(max by (state) (mosec_control_plane_replicas{state!="ready"}))',
        thresholds={1: WARNING},
    ),
    *measures.request_stats(),
]

ALERTS = table(
    "Alerts",
    "Firing alerts, and pending ones, whose condition has not lasted long enough yet. docs/guides/monitor.md has the"
    " first step for each alert.",
    {"alertname": "Alert", "pipeline": "Pipeline", "instance": "Host"},
    [
        state_column(
            "alertname, pipeline, instance",
            [
                State("critical", CRITICAL, alerts(',alertstate="firing",severity="critical"')),
                State("warning", WARNING, alerts(',alertstate="firing"')),
                State("pending", ENDED, alerts()),
            ],
            width=85,
        )
    ],
    key_width=270,
    empty="No alerts",
    width=ALERTS_WIDTH,
    height=PIPELINES_HEIGHT + HOSTS_HEIGHT,
)

# Causes come before their effects.
# With a short timeout, an overloaded queue stays short.
EXPIRED = (
    'sum by (pipeline) (rate(mosec_agent_requests_total{pipeline=~"$pipeline",result="expired"}[$__rate_interval]) or'
    f" rate(mosec_dispatch_expired_total{PIPELINE}[$__rate_interval]))"
)
PIPELINE_STATES = [
    State("unavailable", CRITICAL, f"mosec_control_plane_pipeline_available{PIPELINE} == 0"),
    State("jobs unavailable", CRITICAL, f"mosec_control_plane_pipeline_jobs_available{PIPELINE} == 0"),
    State(
        "overloaded",
        CRITICAL,
        f"{measures.queue_fill(PIPELINE)} > 0.8 or"
        f""" {rate("mosec_gateway_rejected_total", "pipeline", '{pipeline=~"$pipeline",reason="queue_full"}')} > 0""",
    ),
    State("replica hung", WARNING, f"increase(mosec_agent_hung_workers_total{PIPELINE}[10m]) > 0"),
    State("replica failing", WARNING, f"{measures.failing_replicas(PIPELINE)} > 0"),
    State("cannot keep up", WARNING, f"{EXPIRED} > 0.05 * ({rate(measures.REQUESTS, 'pipeline', PIPELINE)} > 0)"),
    State("requests fail", WARNING, f"{failed_share()} > 0.01"),
    State(
        "replicas missing",
        WARNING,
        'mosec_control_plane_stage_replicas{pipeline=~"$pipeline",state=~"unplaced|overdue|back-off|unknown"} > 0',
    ),
    State("rollout reverted", WARNING, f"mosec_control_plane_pipeline_reverted{PIPELINE} == 1"),
    State("replica restarted", WARNING, f"increase(mosec_agent_worker_restarts_total{PIPELINE}[10m]) > 0"),
    State("ok", HEALTHY, f"{REQUESTS}{PIPELINE} or mosec_agent_workers{PIPELINE}"),
]

PIPELINES = table(
    "Pipelines",
    "The most serious problem of each pipeline, with the worst pipelines first. Queue and Busy are those of its fullest"
    " and busiest stage. Click a name to open its dashboard.",
    {"pipeline": "Pipeline"},
    [
        state_column("pipeline", PIPELINE_STATES),
        Column("Requests", rate(REQUESTS, "pipeline", PIPELINE), "reqps", decimals=1, width=105),
        Column("Failed", failed_share(), "percentunit", measures.FAILED_COLORS, decimals=1, width=80),
        Column("p99", quantile(0.99, DURATION, "pipeline", PIPELINE), "s", width=90),
        Column(
            "Queue",
            f"max by (pipeline) ({measures.queue_fill(PIPELINE)})",
            "percentunit",
            {0.8: CRITICAL},
            decimals=0,
            width=75,
        ),
        Column(
            "Busy",
            f"max by (pipeline) ({measures.utilization(BY_STAGE, PIPELINE)})",
            "percentunit",
            {0.9: WARNING},
            decimals=0,
            width=70,
        ),
    ],
    link=("pipeline", "pipeline", "pipeline"),
    width=24 - ALERTS_WIDTH,
    height=PIPELINES_HEIGHT,
)

HOST_STATES = [
    State("down", CRITICAL, copy_label(f"up{PROCESS} == 0", "instance", "name")),
    State("no heartbeat", CRITICAL, copy_label("mosec_control_plane_node_up == 0", "node", "name")),
    State("expired", CRITICAL, warning("expired")),
    State("disk full", CRITICAL, warning("disk_full")),
    State("GPU lost", WARNING, copy_label("mosec_agent_gpu_lost == 1", "instance", "name")),
    State("clock wrong", WARNING, warning("clock")),
    State("copied", WARNING, warning("copy")),
    State("disk filling", WARNING, warning("disk_filling")),
    State("expires soon", WARNING, warning("expiring")),
    State("ok", HEALTHY, f"{CLOCK_OFFSET} or {DISK_USED} or {EXPIRY}{HOST}"),
]

HOSTS = table(
    "Hosts",
    "The most serious problem of each agent, gateway and member, with the worst first. Clock is the difference from"
    " the other hosts. Without a leader, only the processes that are down are listed.",
    {"name": "Host"},
    [
        state_column("name", HOST_STATES),
        Column("Fullest disk", f"max by (name) ({DISK_USED})", "percentunit", measures.DISK_COLORS, decimals=0),
        Column("Clock", CLOCK_ERROR, "s", measures.CLOCK_COLORS, decimals=0),
        Column("Expires in", days_until(f"min by (name) ({EXPIRY}{HOST})"), DAYS, measures.EXPIRY_COLORS, decimals=0),
    ],
    width=24 - ALERTS_WIDTH,
    height=HOSTS_HEIGHT,
)

TRAFFIC = [
    graph(
        "Requests by pipeline",
        "Completed requests and jobs per second.",
        "reqps",
        Query(rate(REQUESTS, "pipeline", PIPELINE), "{{pipeline}}"),
        links=LINKS,
    ),
    graph(
        "Failed requests",
        "Share of requests that failed with 5xx, 408 or 429. The line shows the limit of the service level objective.",
        "percentunit",
        Query(failed_share(), "{{pipeline}}"),
        thresholds={0.001: CRITICAL},
        links=LINKS,
    ),
    graph(
        "Latency",
        "Time from arrival to response within which 99 % of the successful requests end. The scale is logarithmic.",
        "s",
        *quantiles(DURATION, "pipeline", PIPELINE, "{{pipeline}}", [0.99]),
        logarithmic=True,
        links=LINKS,
    ),
]

CAPACITY = [
    measures.queue_fill_graph(PIPELINE, LINKS),
    measures.utilization_graph(BY_STAGE, PIPELINE, STAGE_NAME, LINKS),
    measures.worker_memory_graph(BY_STAGE, PIPELINE, STAGE_NAME, LINKS),
]

REFUSED_CONNECTIONS = {
    "connections_rejected": "limit of the gateway",
    "client_connections_rejected": "limit of a client",
    "uploads_rejected": "too many uploads",
    "tls_handshake_failures": "TLS handshake",
}
REFUSALS = [
    measures.rejected_requests_graph(LINKS),
    graph(
        "Requests without a pipeline",
        "Requests per second that were rejected before they had a pipeline, such as for an unknown path or model.",
        "reqps",
        Query(rate("mosec_gateway_unrouted_total", "reason", ""), "{{reason}}"),
        stacked=True,
        width=6,
    ),
    graph(
        "Refused keys",
        "Requests per second whose API key has expired, may not use the route, or has reached a limit. Unknown keys"
        " have no name, and appear as invalid_key in the two panels before this one.",
        "reqps",
        Query(rate("mosec_gateway_key_requests_total", "key, result", '{result!="accepted"}'), "{{key}} {{result}}"),
        stacked=True,
        width=6,
    ),
    graph(
        "Refused connections",
        "Connections per second that a gateway refused, by cause.",
        "count:conn/s",
        *(
            Query(rate(f"mosec_gateway_{name}_total", "instance", ""), "{{instance}} " + cause)
            for name, cause in REFUSED_CONNECTIONS.items()
        ),
        stacked=True,
        width=6,
    ),
]

TOKENS = [
    graph(
        "Tokens by model",
        "Input and output tokens per second on the routes with models of all pipelines.",
        "count:tokens/s",
        Query(rate("mosec_gateway_tokens_total", "model, kind", ""), "{{model}} {{kind}}"),
        width=6,
    ),
    graph(
        "Tokens by key",
        "Input and output tokens per second of each API key. Lines without a name are for requests without a key.",
        "count:tokens/s",
        Query(rate("mosec_gateway_tokens_total", "key, kind", ""), "{{key}} {{kind}}"),
        width=6,
    ),
    graph(
        "Cached input tokens",
        "Share of the input tokens of each model that its engines have found in their caches, if they report it.",
        "percentunit",
        Query(
            ratio(
                rate("mosec_gateway_cached_tokens_total", "model", ""),
                rate("mosec_gateway_tokens_total", "model", '{kind="input"}'),
            ),
            "{{model}}",
        ),
        maximum=1,
        width=6,
    ),
    graph(
        "Responses without usage",
        "Responses per second whose tokens are not counted, such as streams without include_usage.",
        "reqps",
        Query(rate("mosec_gateway_usage_missing_total", "model", ""), "{{model}}"),
        width=6,
    ),
]

PROCESSES = [
    *measures.process_graphs(PROCESS),
    graph(
        "Connections",
        "Open client connections of each gateway.",
        "none",
        Query("mosec_gateway_connections", "{{instance}}"),
        decimals=0,
    ),
    measures.disks_graph(""),
    graph(
        "Clocks",
        "Difference between the clock of a host and the median of all clocks, if it is at least a second.",
        "s",
        Query(CLOCK_ERROR, "{{name}}"),
    ),
    table(
        "Builds",
        "Running versions. During an update, there are several.",
        {"process": "Process", "version": "Version"},
        [Column("Processes", "count by (process, version) (mosec_build_info)", "none")],
    ),
]
