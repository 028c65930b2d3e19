"""Node dashboard: workers, memory, links and GPUs of a node."""

import measures
from measures import CLOCK_OFFSET, DISK_USED
from parts import CRITICAL, HEALTHY, WARNING, Query, build_dashboard, graph, link_to, rate, stat, variable

# Label selectors.
AGENT_PROCESS = '{job="mosec-agent",instance=~"$node"}'
NODE = '{instance=~"$node"}'
# For the metrics that the leader reports about a node.
HOST = '{role="agent",name=~"$node"}'
STAGE = '{instance=~"$node",pipeline=~"$pipeline",stage=~"$stage"}'
# For the variable `stage`, which cannot depend on itself.
NODE_AND_PIPELINE = '{instance=~"$node",pipeline=~"$pipeline"}'
# The label `node` of a link is the node at its other end.
LINKS_TO_NODE = '{node=~"$node"}'
AGENT_WITHOUT_NAME = '{job="mosec-agent",instance=~"$node",instance=~".+:[0-9]+|[0-9.]+"}'
# Labels and legends.
BY_STAGE = "instance, pipeline, stage"
STAGE_NAME = "{{instance}} {{pipeline}}/{{stage}}"
LINK_NAME = "{{instance}} to {{node}}"
LINK_TO_PIPELINE = [link_to("pipeline", "pipeline", "pipeline")]


def links_to_node(expr: str) -> str:
    """Returns `expr` for the links to the selected nodes. `{links}` in it stands for their selector.

    If the `instance` of a selected agent is an address, the name of its node is unknown. Then returns all links.
    """
    return f"{expr.format(links=LINKS_TO_NODE)} or ({expr.format(links='')} and on () up{AGENT_WITHOUT_NAME})"


def dashboard():
    return build_dashboard(
        "node",
        "mosec / Node",
        "What are a node and its workers doing? Which resources are running out?",
        [
            variable("node", 'label_values(up{job="mosec-agent"}, instance)', "Node"),
            variable("pipeline", 'label_values(mosec_agent_workers{instance=~"$node"}, pipeline)', "Pipeline"),
            variable("stage", f"label_values(mosec_agent_workers{NODE_AND_PIPELINE}, stage)", "Stage"),
        ],
        {
            "": NOW,
            "Workers": WORKERS,
            "Agent": AGENT,
            "Links to the node": LINKS,
            "GPUs": GPUS,
        },
    )


NOW = [
    stat(
        "Lease",
        "Whether all selected agents have a lease.",
        "none",
        f"min(mosec_agent_lease_held{NODE})",
        thresholds={float("-inf"): CRITICAL, 1: HEALTHY},
        texts={"0": "lost", "1": "held"},
    ),
    stat("Workers ready", "Workers that accept batches.", "none", f"sum(mosec_agent_ready_workers{NODE})"),
    stat(
        "Not ready",
        "Workers that are starting, crashed or draining.",
        "none",
        f"sum(mosec_agent_workers{NODE}) - sum(mosec_agent_ready_workers{NODE})",
        thresholds={1: WARNING},
    ),
    stat(
        "Fullest disk",
        "Used share of the fullest disk of the selected nodes.",
        "percentunit",
        f"max({DISK_USED}{HOST})",
        thresholds=measures.DISK_COLORS,
        decimals=0,
    ),
    stat(
        "Clock",
        "Largest difference between the clock of a selected node and the median of all clocks.",
        "s",
        f"round(max(abs({CLOCK_OFFSET}{HOST})))",
        thresholds=measures.CLOCK_COLORS,
        decimals=0,
    ),
    stat(
        "Arena in use",
        "Shared memory in use, as a share of its limit. Shows the node with the highest value.",
        "percentunit",
        f"max(mosec_agent_arena_used_bytes{NODE} / mosec_agent_arena_limit_bytes)",
        thresholds={0.7: WARNING, 0.9: CRITICAL},
        decimals=0,
    ),
    stat(
        "Uptime",
        "Time since the agent started. Shows the agent that was started most recently.",
        "s",
        f"min(time() - process_start_time_seconds{AGENT_PROCESS})",
    ),
    stat(
        "Certificate",
        "Time until the first certificate expires. Certificates are renewed when a third of their lifetime is left.",
        measures.DAYS,
        measures.days_until(f"min(mosec_certificate_expiry_timestamp_seconds{AGENT_PROCESS})"),
        decimals=0,
        thresholds=measures.EXPIRY_COLORS,
    ),
]

WORKERS = [
    measures.workers_graph(BY_STAGE, STAGE, STAGE_NAME, LINK_TO_PIPELINE),
    measures.worker_faults_graph(STAGE, LINK_TO_PIPELINE),
    measures.worker_memory_graph(BY_STAGE, STAGE, STAGE_NAME, LINK_TO_PIPELINE),
    measures.utilization_graph(BY_STAGE, STAGE, STAGE_NAME, LINK_TO_PIPELINE),
    measures.worker_time_graph(BY_STAGE, STAGE, STAGE_NAME, LINK_TO_PIPELINE),
    graph(
        "Worker CPU",
        "CPU cores used by the workers of each stage, with their child processes.",
        "count:cores",
        Query(rate("mosec_agent_worker_cpu_seconds_total", BY_STAGE, STAGE), STAGE_NAME),
        stacked=True,
        links=LINK_TO_PIPELINE,
    ),
]

AGENT = [
    *measures.process_graphs(AGENT_PROCESS),
    graph(
        "Open files",
        "Open files and sockets of the agent.",
        "none",
        Query(f"process_open_fds{AGENT_PROCESS}", "{{instance}}"),
    ),
    measures.disks_graph(HOST),
    graph(
        "Model files",
        "Size of the model files on the node, including unused ones that are kept for rollbacks.",
        "bytes",
        Query(f"mosec_agent_model_cache_bytes{NODE}", "{{instance}}"),
    ),
    graph(
        "Arena fill",
        "Shared memory in use, as a share of its limit. When the arena is full, requests are rejected with 503.",
        "percentunit",
        Query(f"mosec_agent_arena_used_bytes{NODE} / mosec_agent_arena_limit_bytes", "{{instance}}"),
        thresholds={0.9: CRITICAL},
        maximum=1,
    ),
]

LINKS = [
    graph(
        "Round trip",
        "Smoothed round-trip time of each open link.",
        "s",
        Query(links_to_node("mosec_link_round_trip_seconds{links}"), LINK_NAME),
        thresholds={0.05: WARNING},
        width=6,
    ),
    graph(
        "Packet loss",
        "Share of sent packets that were lost.",
        "percentunit",
        Query(
            links_to_node(
                "rate(mosec_link_lost_packets_total{links}[$__rate_interval])"
                " / (rate(mosec_link_sent_packets_total{links}[$__rate_interval]) > 0)"
            ),
            LINK_NAME,
        ),
        thresholds={0.02: CRITICAL},
        width=6,
    ),
    graph(
        "Sent and received",
        "Bytes per second to and from the node.",
        "Bps",
        Query(links_to_node("rate(mosec_link_sent_bytes_total{links}[$__rate_interval])"), LINK_NAME),
        Query(
            links_to_node("rate(mosec_link_received_bytes_total{links}[$__rate_interval])"),
            "{{instance}} from {{node}}",
        ),
        width=6,
    ),
    graph(
        "Unreachable nodes",
        "Nodes to which a process currently cannot connect.",
        "none",
        Query("mosec_dispatch_unreachable_nodes", "{{instance}}"),
        thresholds={1: CRITICAL},
        width=6,
    ),
]

GPU_NAME = "{{instance}} GPU {{gpu}}"
GPUS = [
    graph(
        "GPU utilization",
        "Share of time in which the GPU executed a kernel.",
        "percentunit",
        Query(f"mosec_agent_gpu_utilization_ratio{NODE}", GPU_NAME, keep_zero=True),
        maximum=1,
        width=6,
    ),
    graph(
        "GPU memory",
        "Share of the GPU's memory that is in use.",
        "percentunit",
        Query(f"mosec_agent_gpu_memory_used_bytes{NODE} / mosec_agent_gpu_memory_bytes", GPU_NAME),
        thresholds={0.95: WARNING},
        maximum=1,
        width=6,
    ),
    graph(
        "GPU temperature",
        "Temperature of each GPU. GPUs slow down near their limit.",
        "celsius",
        Query(f"mosec_agent_gpu_temperature_celsius{NODE}", GPU_NAME),
        thresholds={85: CRITICAL},
        width=6,
    ),
    graph(
        "GPU power",
        "Power consumption of each GPU.",
        "watt",
        Query(f"mosec_agent_gpu_power_watts{NODE}", GPU_NAME),
        width=6,
    ),
]
