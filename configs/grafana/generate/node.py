"""Node dashboard: workers, memory, links and GPUs of a node."""

from parts import (
    CRITICAL,
    HEALTHY,
    UTILIZATION,
    WARNING,
    Query,
    build_dashboard,
    graph,
    link_to,
    quantiles,
    rate,
    stat,
    utilization,
    variable,
)

# Label selectors.
AGENT_PROCESS = '{job="mosec-agent",instance=~"$node"}'
NODE = '{instance=~"$node"}'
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


def sum_by_stage(metric: str) -> str:
    return f"sum by ({BY_STAGE}) ({metric}{STAGE})"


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
            "Now": NOW,
            "Workers": WORKERS,
            "Batches": BATCHES,
            "Shared memory": MEMORY,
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
        "Workers not ready",
        "Workers that are starting, crashed or draining.",
        "none",
        f"sum(mosec_agent_workers{NODE}) - sum(mosec_agent_ready_workers{NODE})",
        thresholds={1: WARNING},
    ),
    stat(
        "Batches",
        "Batches that were passed to workers and have no result yet.",
        "none",
        f"sum(mosec_agent_in_flight_batches{NODE})",
    ),
    stat(
        "Arena in use",
        "Shared memory in use, as a share of its limit. Shows the node with the highest value.",
        "percentunit",
        f"max(mosec_agent_arena_used_bytes{NODE} / mosec_agent_arena_limit_bytes)",
        thresholds={0.7: WARNING, 0.9: CRITICAL},
    ),
    stat(
        "Open files",
        "Open files and sockets, as a share of the limit. Shows the agent with the highest value.",
        "percentunit",
        f"max(process_open_fds{AGENT_PROCESS} / process_max_fds)",
        thresholds={0.6: WARNING, 0.8: CRITICAL},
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
        "s",
        f"min(mosec_certificate_expiry_timestamp_seconds{AGENT_PROCESS} - time())",
        thresholds={float("-inf"): CRITICAL, 2 * 86400: WARNING, 14 * 86400: HEALTHY},
    ),
]

WORKERS = [
    graph(
        "Workers ready and placed",
        "Ready workers, and all workers of the node including those that are starting or draining.",
        "none",
        Query(sum_by_stage("mosec_agent_ready_workers"), STAGE_NAME + " ready"),
        Query(sum_by_stage("mosec_agent_workers"), STAGE_NAME + " placed"),
        links=LINK_TO_PIPELINE,
    ),
    graph(
        "Worker time",
        "Time that a worker needs for a batch.",
        "s",
        *quantiles("mosec_agent_worker_seconds", BY_STAGE, STAGE, STAGE_NAME),
        links=LINK_TO_PIPELINE,
    ),
    graph(
        "Worker utilization",
        UTILIZATION,
        "percentunit",
        Query(utilization(BY_STAGE, STAGE), STAGE_NAME),
        thresholds={0.9: WARNING},
        links=LINK_TO_PIPELINE,
    ),
    graph(
        "Restarts",
        "Worker restarts within the last ten minutes. More than three cause an alert.",
        "none",
        Query(f"sum by ({BY_STAGE}) (increase(mosec_agent_worker_restarts_total{STAGE}[10m]))", STAGE_NAME),
        thresholds={3: CRITICAL},
        links=LINK_TO_PIPELINE,
    ),
    graph(
        "Completed batches",
        "Batches per second that workers completed.",
        "ops",
        Query(rate("mosec_agent_worker_seconds_count", BY_STAGE, STAGE), STAGE_NAME),
        links=LINK_TO_PIPELINE,
    ),
    graph(
        "Worker logs",
        "Size of the stored worker logs, and its limit.",
        "bytes",
        Query(f"mosec_agent_output_bytes{NODE}", "{{instance}}"),
        Query(f"mosec_agent_output_limit_bytes{NODE}", "{{instance}} limit"),
    ),
]

BATCHES = [
    graph(
        "Credits",
        "Batches that the agent can accept now from gateways and other agents.",
        "none",
        Query(sum_by_stage("mosec_agent_credits"), STAGE_NAME),
        links=LINK_TO_PIPELINE,
    ),
    graph(
        "In flight",
        "Batches that were passed to workers and have no result yet.",
        "none",
        Query(sum_by_stage("mosec_agent_in_flight_batches"), STAGE_NAME),
        links=LINK_TO_PIPELINE,
    ),
    graph(
        "Agent queue",
        "Requests that wait in the agent for a worker, or for their batch to fill.",
        "none",
        Query(sum_by_stage("mosec_agent_queue_requests"), STAGE_NAME),
        links=LINK_TO_PIPELINE,
    ),
]

MEMORY = [
    graph(
        "Arena",
        "Shared memory for payloads: in use, allocated, and the limit.",
        "bytes",
        Query(f"mosec_agent_arena_used_bytes{NODE}", "{{instance}} in use"),
        Query(f"mosec_agent_arena_bytes{NODE}", "{{instance}} allocated"),
        Query(f"mosec_agent_arena_limit_bytes{NODE}", "{{instance}} limit"),
        width=12,
    ),
    graph(
        "Arena fill",
        "Shared memory in use, as a share of its limit. When the arena is full, requests are rejected with 503.",
        "percentunit",
        Query(f"mosec_agent_arena_used_bytes{NODE} / mosec_agent_arena_limit_bytes", "{{instance}}"),
        thresholds={0.9: CRITICAL},
        maximum=1,
        width=12,
    ),
]

AGENT = [
    graph(
        "CPU",
        "CPU cores used by the agent, without its workers.",
        "none",
        Query(f"rate(process_cpu_seconds_total{AGENT_PROCESS}[$__rate_interval])", "{{instance}}"),
    ),
    graph(
        "Memory",
        "Resident memory of the agent, including the parts of the arena that it has used.",
        "bytes",
        Query(f"process_resident_memory_bytes{AGENT_PROCESS}", "{{instance}}"),
    ),
    graph(
        "Files and threads",
        "Open files and sockets, and threads of the agent.",
        "none",
        Query(f"process_open_fds{AGENT_PROCESS}", "{{instance}} files"),
        Query(f"process_threads{AGENT_PROCESS}", "{{instance}} threads"),
    ),
]

LINKS = [
    graph(
        "Round trip",
        "Smoothed round-trip time of each open link.",
        "s",
        Query(links_to_node("mosec_link_round_trip_seconds{links}"), LINK_NAME),
        thresholds={0.05: WARNING},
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
    ),
    graph(
        "Sent and received",
        "Bytes per second to and from the node.",
        "Bps",
        Query(links_to_node("rate(mosec_link_sent_bytes_total{links}[$__rate_interval])"), LINK_NAME + " sent"),
        Query(links_to_node("rate(mosec_link_received_bytes_total{links}[$__rate_interval])"), LINK_NAME + " received"),
    ),
    graph(
        "Congestion window",
        "Maximum number of unacknowledged bytes.",
        "bytes",
        Query(links_to_node("mosec_link_congestion_window_bytes{links}"), LINK_NAME),
    ),
    graph(
        "Datagrams per system call",
        "Mean number of datagrams that are sent by one system call. Higher values need less CPU time.",
        "none",
        Query(
            links_to_node(
                "rate(mosec_link_sent_datagrams_total{links}[$__rate_interval])"
                " / (rate(mosec_link_send_calls_total{links}[$__rate_interval]) > 0)"
            ),
            LINK_NAME,
        ),
    ),
    graph(
        "Batches in flight",
        "Batches that were sent over each link and have no response yet.",
        "none",
        Query(links_to_node("mosec_link_batches_in_flight{links}"), LINK_NAME),
    ),
    graph(
        "Opened and lost links",
        "Links that each process opened or lost within the last ten minutes, to any node.",
        "none",
        Query("increase(mosec_link_opened_total[10m])", "{{instance}} opened"),
        Query("sum by (instance, reason) (increase(mosec_link_lost_total[10m]))", "{{instance}} lost: {{reason}}"),
        width=6,
    ),
    graph(
        "Unreachable nodes",
        "Nodes to which a process currently cannot connect.",
        "none",
        Query("mosec_dispatch_unreachable_nodes", "{{instance}} ({{job}})"),
        thresholds={1: CRITICAL},
        width=6,
    ),
    graph(
        "Cancelled batches",
        "Batches per second that were cancelled because all their requests had expired or were cancelled.",
        "ops",
        Query("rate(mosec_link_cancelled_batches_total[$__rate_interval])", "{{instance}}"),
        width=6,
    ),
    graph(
        "Receive buffer",
        "Receive buffer of each UDP socket. If it is too small, packets are lost: raise net.core.rmem_max.",
        "bytes",
        Query("mosec_link_receive_buffer_bytes", "{{instance}} ({{job}})"),
        width=6,
    ),
]

GPU_NAME = "{{instance}} GPU {{gpu}}"
GPUS = [
    graph(
        "GPU utilization",
        "Share of time in which the GPU executed a kernel.",
        "percentunit",
        Query(f"mosec_agent_gpu_utilization_ratio{NODE}", GPU_NAME),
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
