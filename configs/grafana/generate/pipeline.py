"""Pipeline dashboard: requests, latency, queues and workers of a pipeline."""

import measures
from measures import DURATION, PIPELINE, REQUESTS, failed_share
from parts import (
    CRITICAL,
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
    variable,
)

# Label selectors.
STAGE = '{pipeline=~"$pipeline",stage=~"$stage"}'
# The label `stage` is empty for the latency of the gateway itself.
TRANSPORT = '{pipeline=~"$pipeline",stage=~"$stage|",part!~"queue|batch|worker"}'
WAIT_OR_WORK = '{pipeline=~"$pipeline",stage=~"$stage",part=~"queue|batch|worker"}'
# Labels and legends.
BY_STAGE = "pipeline, stage"
BY_NODE = "instance, pipeline, stage"
STAGE_NAME = "{{pipeline}}/{{stage}}"
LINK_TO_NODE = link_to("node", "node", "instance")


def requests_at_nodes(results: str) -> str:
    return rate("mosec_agent_requests_total", BY_STAGE, STAGE.replace("}", f',result=~"{results}"}}'))


def max_by_stage(metric: str) -> str:
    """Returns a value of the leader. After an election, Prometheus briefly has the values of two leaders."""
    return f"max by ({BY_STAGE}) ({metric}{STAGE})"


def mean_latency(by: str, selector: str) -> str:
    """Returns the time that each component adds to the mean latency of successful requests."""
    parts = rate("mosec_gateway_span_seconds_sum", by, selector)
    # Divide by the number of all these requests, because some components process only part of them. Each request has
    # exactly one span of the gateway.
    requests = rate("mosec_gateway_span_seconds_count", "pipeline", '{pipeline=~"$pipeline",part="gateway"}')
    return f"{parts} / on (pipeline) group_left () ({requests} > 0)"


def start_wait(q: float) -> str:
    """Returns a quantile of the waits for a start.

    A histogram appears with its first observations, which a rate would miss. Here, these are a whole start.
    """
    buckets = f"mosec_gateway_start_wait_seconds_bucket{PIPELINE}"
    added = f"({buckets} unless {buckets} offset $__rate_interval) or increase({buckets}[$__rate_interval])"
    return f"histogram_quantile({q}, sum by (le, pipeline) ({added})) >= 0"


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
            "": NOW,
            "Traffic": TRAFFIC,
            "Latency": LATENCY,
            "Workers": WORKERS,
            "Queues and batches": QUEUES,
            "Revisions": REVISIONS,
            "Streams": STREAMS,
            "Calls between stages": CALLS,
            "Jobs": JOBS,
            "Scaling": SCALING,
        },
    )


NOW = [
    *measures.request_stats(),
    stat("p50", "Median latency of successful requests.", "s", quantile(0.5, DURATION, "", PIPELINE)),
    stat("p99", "99th percentile of the latency of successful requests.", "s", quantile(0.99, DURATION, "", PIPELINE)),
    stat(
        "Waiting",
        "Requests that wait in a queue or at a busy replica.",
        "none",
        f"sum(mosec_dispatch_queue_used_requests{STAGE})",
    ),
    stat(
        "Workers failing",
        "Workers that fail far more requests than the others of their stage.",
        "none",
        f"sum{measures.failing_replicas(STAGE)}",
        thresholds={1: WARNING},
    ),
    stat(
        "Not ready",
        "Workers that are starting, crashed or draining.",
        "none",
        f"sum(mosec_agent_workers{STAGE}) - sum(mosec_agent_ready_workers{STAGE})",
        thresholds={1: WARNING},
    ),
    stat(
        "Budget burn",
        "How fast the failures of the last hour use up the error budget. At 1, the budget lasts exactly 30 days."
        " Shows the pipeline with the highest value.",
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
        width=6,
    ),
    graph(
        "Errors by code",
        "Responses with 4xx or 5xx per second. 4xx codes except 408 and 429 are client errors.",
        "reqps",
        Query(rate(REQUESTS, "pipeline, code", '{pipeline=~"$pipeline",code=~"4..|5.."}'), "{{pipeline}} {{code}}"),
        stacked=True,
        width=6,
    ),
    graph(
        "Requests by route",
        "Completed requests per second, by route.",
        "reqps",
        Query(rate(REQUESTS, "pipeline, route", PIPELINE), "{{pipeline}} {{route}}"),
        stacked=True,
        width=6,
    ),
    measures.rejected_requests_graph(),
]

LATENCY = [
    graph(
        "Latency",
        "Time from arrival to response of successful requests. For streams, time to the first part.",
        "s",
        *quantiles(DURATION, "pipeline", PIPELINE, "{{pipeline}}"),
    ),
    graph(
        "Latency by stage and component",
        "Contribution of each component to the mean latency of successful requests: waiting for a replica (queue),"
        " waiting for the batch to fill (batch), and worker. Transport is the sum of gateway, network, node agent and"
        " shared memory.",
        "s",
        Query(mean_latency("pipeline, stage, part", WAIT_OR_WORK), STAGE_NAME + " {{part}}"),
        Query(mean_latency("pipeline", TRANSPORT), "{{pipeline}} transport"),
        stacked=True,
    ),
    graph(
        "Wait in the queue",
        "Time from a request's arrival in the queue of a stage until it is sent to a node. Behind short batches, it"
        " may wait a little longer there.",
        "s",
        *quantiles("mosec_dispatch_queue_wait_seconds", BY_STAGE, STAGE, STAGE_NAME),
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
        "count:parts/s",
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

BATCH_SIZE = mean("mosec_dispatch_batch_requests", BY_STAGE, STAGE)
BATCH_LIMIT = f"max by ({BY_STAGE}) (mosec_dispatch_batch_limit_requests{STAGE})"
QUEUES = [
    measures.queue_fill_graph(STAGE),
    graph(
        "Expired in queues",
        "Requests per second whose deadline passed, or whose client left, before a replica started them.",
        "reqps",
        Query(
            f"{rate('mosec_dispatch_expired_total', BY_STAGE, STAGE)} + "
            + or_zero(requests_at_nodes("expired"), rate("mosec_dispatch_expired_total", BY_STAGE, STAGE)),
            STAGE_NAME,
        ),
        stacked=True,
    ),
    graph(
        "Late work",
        "Share of the requests that replicas worked on whose deadline passed, or whose client left, before the result.",
        "percentunit",
        Query(ratio(requests_at_nodes("late"), requests_at_nodes("in_time|late")), STAGE_NAME),
        thresholds={0.1: WARNING},
    ),
    graph(
        "Batch fill",
        "Mean batch size as a share of max_batch_size, for the stages that form batches. Low values mean few requests"
        " or a short batch window.",
        "percentunit",
        Query(f"{BATCH_SIZE} / ({BATCH_LIMIT} > 1)", STAGE_NAME),
        maximum=1,
    ),
    graph(
        "Batch size",
        "Mean number of requests in a batch, for the stages that form batches.",
        "none",
        Query(f"{BATCH_SIZE} and {BATCH_LIMIT} > 1", STAGE_NAME),
    ),
    graph(
        "Retries",
        "Requests per second that were repeated because their worker or node failed.",
        "reqps",
        Query(rate("mosec_dispatch_retries_total", BY_STAGE, STAGE), STAGE_NAME),
        Query(rate("mosec_agent_retries_total", BY_STAGE, STAGE), STAGE_NAME + " within a node"),
    ),
]

WORKERS = [
    measures.workers_graph(BY_STAGE, STAGE, STAGE_NAME),
    measures.worker_faults_graph(STAGE, [LINK_TO_NODE]),
    measures.worker_memory_graph(BY_STAGE, STAGE, STAGE_NAME),
    measures.utilization_graph(BY_STAGE, STAGE, STAGE_NAME),
    measures.worker_time_graph(BY_STAGE, STAGE, STAGE_NAME),
    graph(
        "Worker time by node",
        "Mean time for a batch on each node. Shows slow nodes and GPUs.",
        "s",
        Query(mean("mosec_agent_worker_seconds", BY_NODE, STAGE), "{{instance}} " + STAGE_NAME),
        links=[LINK_TO_NODE],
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
        decimals=0,
    ),
    graph(
        "Needed replicas",
        "Replicas that the load needs, and those that the stage gets within max_replicas and the free resources.",
        "none",
        Query(max_by_stage("mosec_control_plane_stage_needed_replicas"), f"{STAGE_NAME} needs"),
        Query(max_by_stage("mosec_control_plane_stage_wanted_replicas"), f"{STAGE_NAME} gets"),
        decimals=0,
    ),
    graph(
        "Wait for a start",
        "Time that held requests waited. The other latencies do not include it.",
        "s",
        *(Query(start_wait(q), f"{{{{pipeline}}}} p{q * 100:g}", keep_zero=True) for q in (0.5, 0.99)),
    ),
]

# Each gateway reports the whole store, so its gauges are not added up.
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
        "count:attempts/s",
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
        "reqps",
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
