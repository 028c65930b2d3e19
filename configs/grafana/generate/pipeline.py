"""Pipeline dashboard: requests, latency, queues and workers of a pipeline."""

from overview import DURATION, FAILED, PIPELINE, REQUESTS, failed_share
from parts import (
    CRITICAL,
    UTILIZATION,
    WARNING,
    Query,
    build_dashboard,
    graph,
    link_to,
    mean,
    or_zero,
    quantile,
    quantiles,
    rate,
    ratio,
    stat,
    utilization,
    variable,
)

# Label selectors.
STAGE = '{pipeline=~"$pipeline",stage=~"$stage"}'
# The label `stage` is empty for the latency of the gateway itself.
STAGE_OR_GATEWAY = '{pipeline=~"$pipeline",stage=~"$stage|"}'
# Labels and legends.
BY_STAGE = "pipeline, stage"
BY_NODE = "instance, pipeline, stage"
STAGE_NAME = "{{pipeline}}/{{stage}}"
LINK_TO_NODE = link_to("node", "node", "instance")


def sum_by_stage(metric: str) -> str:
    return f"sum by ({BY_STAGE}) ({metric}{STAGE})"


def requests_at_nodes(results: str) -> str:
    return rate("mosec_agent_requests_total", BY_STAGE, STAGE.replace("}", f',result=~"{results}"}}'))


def max_by_stage(metric: str) -> str:
    """Returns a value of the leader. After an election, Prometheus briefly has the values of two leaders."""
    return f"max by ({BY_STAGE}) ({metric}{STAGE})"


def mean_latency_by_component(by: str) -> str:
    """Returns the time that each component adds to the mean latency of successful requests."""
    parts = rate("mosec_gateway_span_seconds_sum", by, STAGE_OR_GATEWAY)
    # Divide by the number of all these requests, because some components process only part of them. Each request has
    # exactly one span of the gateway.
    requests = rate("mosec_gateway_span_seconds_count", "pipeline", '{pipeline=~"$pipeline",part="gateway"}')
    return f"{parts} / on (pipeline) group_left () ({requests} > 0)"


def dashboard():
    return build_dashboard(
        "pipeline",
        "mosec / Pipeline",
        "How does a pipeline perform for its clients? Which stage, revision or component is slow or fails?",
        [
            variable("pipeline", "label_values(mosec_gateway_requests_total, pipeline)", "Pipeline"),
            variable("stage", 'label_values(mosec_dispatch_queue_requests{pipeline=~"$pipeline"}, stage)', "Stage"),
        ],
        {
            "Now": NOW,
            "Traffic": TRAFFIC,
            "Latency": LATENCY,
            "Streams": STREAMS,
            "Calls between stages": CALLS,
            "Batches": BATCHES,
            "Queue": QUEUE,
            "Workers": WORKERS,
            "Scaling": SCALING,
            "Jobs": JOBS,
            "Revisions": REVISIONS,
        },
    )


def request_rate(labels: str = PIPELINE) -> str:
    return f"sum(rate({REQUESTS}{labels}[$__rate_interval]))"


NOW = [
    stat("Requests", "Completed requests per second.", "reqps", request_rate(), decimals=1),
    stat(
        "Failed",
        "Share of requests that failed with 5xx, 408 or 429.",
        "percentunit",
        f"{or_zero(request_rate(FAILED), request_rate())} / ({request_rate()} > 0)",
        thresholds={0.001: WARNING, 0.01: CRITICAL},
        decimals=2,
    ),
    stat("p50", "Median latency of successful requests.", "s", quantile(0.5, DURATION, "", PIPELINE)),
    stat("p99", "99th percentile of the latency of successful requests.", "s", quantile(0.99, DURATION, "", PIPELINE)),
    stat("Queued", "Number of queued requests.", "none", f"sum(mosec_dispatch_queue_requests{STAGE})"),
    stat("In flight", "Batches that were sent to replicas.", "none", f"sum(mosec_dispatch_in_flight_batches{STAGE})"),
    stat(
        "Workers not ready",
        "Workers that are starting, crashed or draining.",
        "none",
        f"sum(mosec_agent_workers{STAGE}) - sum(mosec_agent_ready_workers{STAGE})",
        thresholds={1: WARNING},
    ),
    stat(
        "Budget burn, 1 h",
        "How fast failures use up the error budget. At 1, the budget lasts exactly 30 days. Shows the pipeline with"
        " the highest value.",
        "none",
        'max(mosec:gateway_error_budget:burn_rate1h{pipeline=~"$pipeline"})',
        thresholds={1: WARNING, 14.4: CRITICAL},
        decimals=1,
    ),
]

TRAFFIC = [
    graph(
        "Requests by code",
        "Completed requests per second, by HTTP status.",
        "reqps",
        Query(rate(REQUESTS, "pipeline, code", PIPELINE), "{{pipeline}} {{code}}"),
        stacked=True,
    ),
    graph(
        "Errors by code",
        "Responses with 4xx or 5xx per second. 4xx codes except 408 and 429 are client errors.",
        "reqps",
        Query(rate(REQUESTS, "pipeline, code", '{pipeline=~"$pipeline",code=~"4..|5.."}'), "{{pipeline}} {{code}}"),
        stacked=True,
    ),
    graph(
        "Requests by route",
        "Completed requests per second, by route.",
        "reqps",
        Query(rate(REQUESTS, "pipeline, route", PIPELINE), "{{pipeline}} {{route}}"),
        stacked=True,
    ),
    graph(
        "Error budget burn",
        "How fast failures use up the error budget, for several time windows. Alerts fire above 14.4 in 1 h, 6 in 6"
        " h and 1 in 3 d.",
        "none",
        *(
            Query(f"mosec:gateway_error_budget:burn_rate{window}{PIPELINE}", "{{pipeline}} " + window)
            for window in ("5m", "1h", "6h", "3d")
        ),
        thresholds={1: WARNING, 14.4: CRITICAL},
    ),
    graph(
        "Rejected by gateways",
        "Requests per second that were rejected before they were queued, by reason.",
        "reqps",
        Query(rate("mosec_gateway_rejected_total", "pipeline, reason", PIPELINE), "{{pipeline}} {{reason}}"),
        stacked=True,
    ),
    graph(
        "Rejected by stages",
        "Requests per second that a stage's queue rejected or dropped, by reason.",
        "reqps",
        Query(rate("mosec_dispatch_rejected_total", "pipeline, stage, reason", STAGE), STAGE_NAME + " {{reason}}"),
        stacked=True,
    ),
]

LATENCY = [
    graph(
        "Latency",
        "Time from arrival to response of successful requests. For streams, time to the first part.",
        "s",
        *quantiles(DURATION, "pipeline", PIPELINE, "{{pipeline}}", (0.5, 0.9, 0.99)),
    ),
    graph(
        "Latency by component",
        "Contribution of each component to the mean latency of successful requests: waiting for a replica (queue),"
        " waiting for the batch to fill (batch), network (link), node agent, shared memory (shm) and worker. Components"
        " that few requests pass contribute little.",
        "s",
        Query(mean_latency_by_component("pipeline, part"), "{{pipeline}} {{part}}"),
        stacked=True,
    ),
    graph(
        "Latency by stage and component",
        "Contribution of each stage's components to the mean latency. The gateway itself belongs to no stage.",
        "s",
        Query(mean_latency_by_component("pipeline, stage, part"), STAGE_NAME + " {{part}}"),
        stacked=True,
    ),
    graph(
        "p99 by stage and component",
        "99th percentile of the time that requests spend in each component. Do not add these values, because they may"
        " come from different requests.",
        "s",
        Query(
            quantile(0.99, "mosec_gateway_span_seconds", "pipeline, stage, part", STAGE_OR_GATEWAY),
            STAGE_NAME + " {{part}}",
        ),
        width=16,
    ),
    graph(
        "Worker share of latency",
        "Share of the latency in which workers process the request. The rest is waiting and transport.",
        "percentunit",
        Query(
            ratio(
                rate("mosec_gateway_span_seconds_sum", "pipeline", '{pipeline=~"$pipeline",part="worker"}'),
                rate("mosec_gateway_span_seconds_sum", "pipeline", PIPELINE),
            ),
            "{{pipeline}}",
        ),
        maximum=1,
    ),
]

BY_ROUTE = "pipeline, route"
ROUTE_NAME = "{{pipeline}} {{route}}"
STREAMS = [
    graph(
        "Open streams",
        "Streamed responses and WebSockets that have begun and not ended.",
        "none",
        Query(f"sum by ({BY_ROUTE}) (mosec_gateway_streams{PIPELINE})", ROUTE_NAME),
        stacked=True,
        width=6,
    ),
    graph(
        "Time to first part",
        "Time from the arrival of a request to the first part of its stream, including the wait in the queue.",
        "s",
        *quantiles("mosec_gateway_stream_first_part_seconds", BY_ROUTE, PIPELINE, ROUTE_NAME),
        width=6,
    ),
    graph(
        "Parts",
        "Parts per second of all streams. For a language model, a part is usually a token.",
        "ops",
        Query(rate("mosec_gateway_stream_parts_total", BY_ROUTE, PIPELINE), ROUTE_NAME),
        stacked=True,
        width=6,
    ),
    graph(
        "Stream duration",
        "Time from the arrival of a request to the end of its stream. Updates interrupt streams after drain_timeout.",
        "s",
        *quantiles("mosec_gateway_stream_seconds", BY_ROUTE, PIPELINE, ROUTE_NAME),
        width=6,
    ),
]

BY_CALLEE = "pipeline, stage, callee"
CALL_NAME = STAGE_NAME + " to {{callee}}"
CALL_RATE = rate("mosec_agent_calls_total", BY_CALLEE, STAGE)
FAILED_IN_STAGE = '{pipeline=~"$pipeline",stage=~"$stage",code=~"5..|408|429"}'
CALLS = [
    graph(
        "Calls by code",
        "Completed calls per second that the selected stages made, by HTTP status. Cancelled calls have 499.",
        "reqps",
        Query(rate("mosec_agent_calls_total", f"{BY_CALLEE}, code", STAGE), CALL_NAME + " {{code}}"),
        stacked=True,
    ),
    graph(
        "Failed calls",
        "Share of calls that failed with 5xx, 408 or 429, including those whose caller handled the error.",
        "percentunit",
        Query(
            ratio(or_zero(rate("mosec_agent_calls_total", BY_CALLEE, FAILED_IN_STAGE), CALL_RATE), CALL_RATE),
            CALL_NAME,
        ),
    ),
    graph(
        "Call duration",
        "Time from the start of a call to the end of its response or stream, including the wait in the queue.",
        "s",
        *quantiles("mosec_agent_call_seconds", BY_CALLEE, STAGE, CALL_NAME),
    ),
]

BATCHES = [
    graph(
        "Batch fill",
        "Mean batch size as a share of the stage's max_batch_size. Low values mean few requests or a short batch"
        " window. Engines, generators and steps get single requests, so their value is always 100 %.",
        "percentunit",
        Query(
            f"{mean('mosec_dispatch_batch_requests', BY_STAGE, STAGE)}"
            f" / (max by ({BY_STAGE}) (mosec_dispatch_batch_limit_requests{STAGE}) > 0)",
            STAGE_NAME,
        ),
        maximum=1,
    ),
    graph(
        "Batch size",
        "Mean number of requests in a batch.",
        "none",
        Query(mean("mosec_dispatch_batch_requests", BY_STAGE, STAGE), STAGE_NAME),
    ),
    graph(
        "Batches",
        "Batches per second that were sent to replicas.",
        "ops",
        Query(rate("mosec_dispatch_batches_total", BY_STAGE, STAGE), STAGE_NAME),
    ),
    graph(
        "Wait for the batch to fill",
        "Time that batches waited for more requests although a replica was free.",
        "s",
        *quantiles("mosec_dispatch_batch_wait_seconds", BY_STAGE, STAGE, STAGE_NAME),
    ),
    graph(
        "Batches in flight",
        "Batches that were sent to replicas and have no response yet.",
        "none",
        Query(sum_by_stage("mosec_dispatch_in_flight_batches"), STAGE_NAME),
    ),
    graph(
        "Retries and migrations",
        "Requests per second that were retried because their replica failed, or migrated to a newer revision. Retries"
        " within a node are shown separately.",
        "reqps",
        Query(rate("mosec_dispatch_retries_total", BY_STAGE, STAGE), STAGE_NAME + " retried"),
        Query(rate("mosec_agent_retries_total", BY_STAGE, STAGE), STAGE_NAME + " retried within the node"),
        Query(rate("mosec_dispatch_migrated_total", BY_STAGE, STAGE), STAGE_NAME + " migrated"),
    ),
]

QUEUE = [
    graph(
        "Queue",
        "Queued requests, used capacity and the limit. Requests that wait at busy replicas also use capacity.",
        "none",
        Query(sum_by_stage("mosec_dispatch_queue_requests"), STAGE_NAME),
        Query(sum_by_stage("mosec_dispatch_queue_used_requests"), STAGE_NAME + " used"),
        Query(sum_by_stage("mosec_dispatch_queue_limit_requests"), STAGE_NAME + " limit"),
    ),
    graph(
        "Wait in the queue",
        "Time between a request's arrival in the queue and the start of its batch.",
        "s",
        *quantiles("mosec_dispatch_queue_wait_seconds", BY_STAGE, STAGE, STAGE_NAME),
    ),
    graph(
        "Free credits",
        "Batches that ready replicas can accept now. At 0, requests are queued.",
        "none",
        Query(sum_by_stage("mosec_dispatch_credits"), STAGE_NAME),
    ),
    graph(
        "Expired in queues",
        "Requests per second whose deadline passed, or whose client left, before a replica started them.",
        "reqps",
        Query(rate("mosec_dispatch_expired_total", BY_STAGE, STAGE), STAGE_NAME),
        Query(requests_at_nodes("expired"), STAGE_NAME + " at nodes"),
        stacked=True,
        width=12,
    ),
    graph(
        "Late work",
        "Share of the requests that replicas worked on whose deadline passed, or whose client left, before the result.",
        "percentunit",
        Query(ratio(requests_at_nodes("late"), requests_at_nodes("in_time|late")), STAGE_NAME),
        thresholds={0.1: WARNING},
        width=12,
    ),
]

WORKERS = [
    graph(
        "Workers ready and placed",
        "Ready workers, and all workers including those that are starting or draining.",
        "none",
        Query(sum_by_stage("mosec_agent_ready_workers"), STAGE_NAME + " ready"),
        Query(sum_by_stage("mosec_agent_workers"), STAGE_NAME + " placed"),
    ),
    graph(
        "Worker time",
        "Time that a worker needs for a batch.",
        "s",
        *quantiles("mosec_agent_worker_seconds", BY_STAGE, STAGE, STAGE_NAME),
    ),
    graph(
        "Worker utilization",
        UTILIZATION,
        "percentunit",
        Query(utilization(BY_STAGE, STAGE), STAGE_NAME),
        thresholds={0.9: WARNING},
    ),
    graph(
        "Worker time by node",
        "99th percentile for the workers of each node. Shows slow nodes and GPUs.",
        "s",
        Query(quantile(0.99, "mosec_agent_worker_seconds", BY_NODE, STAGE), "{{instance}} " + STAGE_NAME),
        links=[LINK_TO_NODE],
    ),
    graph(
        "Restarts",
        "Worker restarts per minute.",
        "none",
        Query(
            f"60 * {rate('mosec_agent_worker_restarts_total', BY_NODE, STAGE)}",
            "{{instance}} " + STAGE_NAME,
        ),
        links=[LINK_TO_NODE],
    ),
    graph(
        "Agent queue",
        "Requests that agents have accepted and that wait for a worker.",
        "none",
        Query(sum_by_stage("mosec_agent_queue_requests"), STAGE_NAME),
    ),
]

REVISION = "pipeline, revision"
REVISION_NAME = "{{pipeline}} {{revision}}"
SCALING = [
    graph(
        "Activity",
        "State of each pipeline with idle_timeout. A stopped pipeline has no workers, and its next request starts it.",
        "none",
        Query(f"max by (pipeline, state) (mosec_control_plane_pipeline_activity{PIPELINE})", "{{pipeline}} {{state}}"),
        stacked=True,
    ),
    graph(
        "Needed replicas",
        "Replicas that the load needs, and those that the stage gets within max_replicas and the free resources.",
        "none",
        Query(max_by_stage("mosec_control_plane_stage_needed_replicas"), f"{STAGE_NAME} needs"),
        Query(max_by_stage("mosec_control_plane_stage_wanted_replicas"), f"{STAGE_NAME} gets"),
    ),
    graph(
        "Held requests",
        "Requests that wait for the start of their pipeline.",
        "none",
        Query(f"sum by (pipeline) (mosec_gateway_held_requests{PIPELINE})", "{{pipeline}}"),
    ),
    graph(
        "Wait for a start",
        "Time that held requests waited. The other latencies do not include it.",
        "s",
        *quantiles("mosec_gateway_start_wait_seconds", "pipeline", PIPELINE, "{{pipeline}}"),
    ),
]

# Each gateway reports the whole store, so its gauges are not added up.
ROUTE_NAME = "{{pipeline}} {{route}}"
JOBS = [
    graph(
        "Unfinished jobs",
        "Queued and running jobs, including the lines of bulk work.",
        "none",
        Query(f"max by (pipeline, route, status) (mosec_gateway_jobs{PIPELINE})", ROUTE_NAME + " {{status}}"),
    ),
    graph(
        "Job attempts",
        "Attempts that end per second, by result. Retried and returned jobs run again.",
        "ops",
        Query(rate("mosec_gateway_job_attempts_total", "pipeline, result", PIPELINE), "{{pipeline}} {{result}}"),
        stacked=True,
    ),
    graph(
        "Oldest job",
        "Age of the oldest unfinished job. A single job expires after 24 hours.",
        "s",
        Query(f"max by (pipeline, route) (mosec_gateway_oldest_job_seconds{PIPELINE})", ROUTE_NAME),
    ),
    graph(
        "Job time",
        "Mean time that jobs wait in the store, and that their attempts run.",
        "s",
        Query(mean("mosec_gateway_job_wait_seconds", "pipeline", PIPELINE), "{{pipeline}} waits"),
        Query(mean("mosec_gateway_job_run_seconds", "pipeline", PIPELINE), "{{pipeline}} runs"),
    ),
    graph(
        "Job store",
        "Share of --job-store-mib that the jobs and files of all pipelines use. At 100 %, new ones get 429.",
        "percentunit",
        Query(f"max({ratio('mosec_gateway_job_store_bytes', 'mosec_gateway_job_store_limit_bytes')})", "used"),
        thresholds={0.8: WARNING},
    ),
    graph(
        "Webhooks",
        "Delivered and failed webhooks of all pipelines per second.",
        "ops",
        Query(rate("mosec_gateway_webhooks_total", "result", ""), "{{result}}"),
    ),
]

REVISIONS = [
    graph(
        "Requests by revision",
        "Completed requests per second. Shows a canary's share and the progress of a rollout.",
        "reqps",
        Query(rate(REQUESTS, REVISION, PIPELINE), REVISION_NAME),
        stacked=True,
    ),
    graph(
        "Failed requests by revision",
        "Share of each revision's requests that failed with 5xx, 408 or 429.",
        "percentunit",
        Query(failed_share(by=REVISION), REVISION_NAME),
        thresholds={0.001: CRITICAL},
    ),
    graph(
        "Latency by revision",
        "Time from arrival to response of each revision's successful requests.",
        "s",
        *quantiles(DURATION, REVISION, PIPELINE, REVISION_NAME),
    ),
]
