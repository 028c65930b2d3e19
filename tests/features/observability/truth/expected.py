"""The true values of each panel. Panels with the same title share them if they show the same time series."""

import json
import math
from collections.abc import Callable, Mapping, Sequence
from statistics import fmean

from .measures import Near, Period, Values, cores, each, group, mean_time, quantile, quantiles, share
from .records import Work
from .traffic import JOB_STORE_MIB, NODES, PIPELINES, ROUTES, STAGES

REPLICAS = sum(stage.get("replicas", 1) for stage in STAGES.values())
SPEECH, CHAT, CALL = "speech/transcribe", "chat /v1/chat/completions", "chat/model to guard"
# The stages whose workers run one batch at a time, and are busy enough that a panel can be right to 5 %.
# The first ones are the only stages of their pipelines.
ONLY_STAGES = [SPEECH, "render/draw", "captions/caption", "ocr/read"]
BATCH_STAGES = ["search/embed", *ONLY_STAGES]

# The panels that need an event which would disturb the steady traffic, by the test that compares them.
ELSEWHERE = {
    "test_faults.py": {
        "overview": ["Alerts", "Firing alerts", "Clocks"],
        "pipeline": ["Failing, hung and restarted workers"],
        "node": ["Failing, hung and restarted workers"],
    },
    "test_truth_events.py": {
        "pipeline": ["Retries", "Needed replicas", "Activity", "Wait for a start"],
        "node": ["Arena in use", "Arena fill", "Model files", "Round trip", "Packet loss", "Sent and received"],
        "control-plane": ["Entries not replicated", "Entries since the snapshot"],
    },
}


def has_failed(status: int) -> bool:
    return status >= 500 or status in (408, 429)


def statuses(period: Period) -> dict[str, list[int]]:
    """Returns the final status of each request and job, by pipeline."""
    found = {name: [exchange.status for exchange in period.of(name)] for name in PIPELINES}
    found["backlog"] = [200] * len(period.at("backlog/train"))
    jobs = period.records.jobs("captions")
    ended = [(period.last_work[jobs[job["id"]].body["id"]].end, job) for _, job in period.records.webhooks]
    return found | {"captions": [200 if job["status"] == "succeeded" else 500 for at, job in ended if period.has(at)]}


def latencies(period: Period) -> dict[str, list[float]]:
    """Returns the times to the responses, or to the first parts of streams."""
    successes = group((it for it in period.exchanges if it.status == 200), lambda it: it.client)
    return {name: [it.first_part - it.start for it in items] for name, items in successes.items()}


def waits(period: Period, client: str) -> list[tuple[float, float]]:
    """Returns when each request of a pipeline with one stage began and ended to wait."""
    requests = [it for it in period.records.exchanges if it.client == client]
    return [(it.start, work.start if (work := period.last_work.get(it.body["id"])) else it.end) for it in requests]


def ended_waits(period: Period, client: str) -> list[float]:
    return [end - start for start, end in waits(period, client) if period.has(end)]


def durations(work: Sequence[Work]) -> list[float]:
    return [it.end - it.start for it in work]


def stage_names(period: Period, by_node: bool) -> Callable[[Work], str]:
    return lambda work: f"{period.node_of(work)} {work.stage}" if by_node else work.stage


def utilization(period: Period, by_node: bool) -> Values:
    def busy(work: list[Work]) -> Near:
        slots = len({it.pid for it in work}) * STAGES[work[0].stage].get("max_concurrency", 1)
        inside = period.level(((it.start, it.end) for it in work), slots)
        if work[0].stage in BATCH_STAGES:
            return inside
        # The slot of a stream is at the agent, which is halfway between its client and its worker.
        requests = [period.request[it.ids[0]] for it in work]
        return Near(fmean([inside.value, period.level(((it.start, it.end) for it in requests), slots).value]))

    work = [it for it in period.records.work if it.stage in [*BATCH_STAGES, "chat/model"]]
    return each(group(work, stage_names(period, by_node)), busy)


def worker_values(period: Period, by_node: bool) -> dict[str, Values]:
    """Returns the panels about workers that the dashboards of pipelines and of nodes have."""
    batches = group(period.at(*BATCH_STAGES), stage_names(period, by_node))
    workers = group(period.workers(), lambda it: f"{it[1][0].host} {it[0]}" if by_node else it[0])
    # The memory of an idle interpreter is mostly shared, so only the stage with weights is compared.
    large = {name: items for name, items in workers.items() if name.endswith("search/embed")}
    return {
        "Workers": each(workers, lambda items: Near(len(items))),
        "Worker time": quantiles({name: durations(work) for name, work in batches.items()}),
        "Worker utilization": utilization(period, by_node),
        "Worker memory": each(large, lambda items: Near(max(usage[-1].private_bytes for _, usage in items))),
    }


def process_values(period: Period, hosts: Sequence[str]) -> dict[str, Values]:
    daemons = {host: period.daemons[host] for host in hosts}
    return {
        "CPU": each(daemons, cores),
        "Memory": each(daemons, lambda usage: Near(fmean(it.resident_bytes for it in usage))),
        "Disks": {f"{host} data": disk(period) for host in hosts},
    }


def disk(period: Period) -> Near:
    return Near(period.records.disk_used)


def lifetime(period: Period, *hosts: str) -> Near:
    """Returns the days until the first certificate of these hosts expires."""
    return Near((min(period.records.expiries[host] for host in hosts) - period.middle) / 86400, 1e-4)


def figure(value: float) -> Values:
    return {"": Near(value, 0)}


def traffic_values(period: Period) -> dict[str, Values]:
    """Returns the panels about requests that the overview and the dashboard of pipelines have."""
    by_pipeline = statuses(period)
    everything = [status for found in by_pipeline.values() for status in found]
    return {
        "Requests": {"": period.rate(everything)},
        "Failed": {"": share([has_failed(status) for status in everything])},
        "Queue fill": {SPEECH: period.level(waits(period, "speech"), PIPELINES["speech"]["capacity"])},
        "Rejected requests": {
            "ocr queue_full": period.rate([status for status in by_pipeline["ocr"] if status == 429]),
            "chat key_scope": period.rate(period.of("other scope")),
        },
    }


def overview(period: Period) -> dict[str, Values]:
    requests = each(statuses(period), period.rate)
    failed = each(statuses(period), lambda found: share([has_failed(status) for status in found]))
    p99 = each(latencies(period), lambda times: quantile(times, 0.99))
    workers, traffic = worker_values(period, by_node=False), traffic_values(period)
    with_usage = [it for it in period.of("chat") if b"usage" in it.response]
    tokens = {"input": period.rate(with_usage, 40), "output": period.rate(with_usage, 5)}
    columns = {
        "Requests": requests,
        "Failed": failed,
        "p99": p99,
        "Queue": {"speech": traffic["Queue fill"][SPEECH]},
        "Busy": {stage.partition("/")[0]: workers["Worker utilization"][stage] for stage in ONLY_STAGES},
    }
    hosts = {
        "Fullest disk": {host: disk(period) for host in period.daemons},
        "Clock": {host: Near(0) for host in period.daemons},
        "Expires in": {host: lifetime(period, host) for host in period.daemons},
    }
    builds = {"agent": 2, "gateway": 2, "control-plane": 1}
    return (
        traffic
        | process_values(period, list(period.daemons))
        | {
            "Leader": figure(1),
            "Processes down": figure(0),
            "Nodes up": figure(len(NODES)),
            "Replicas ready": figure(REPLICAS),
            "Not ready": figure(0),
            "Pipelines": cells(columns),
            "Hosts": cells(hosts),
            "Requests by pipeline": requests,
            "Failed requests": failed,
            "Latency": {f"{name} p99": value for name, value in p99.items()},
            "Worker utilization": workers["Worker utilization"],
            "Worker memory": workers["Worker memory"],
            "Requests without a pipeline": {
                "unknown_path": period.rate(
                    [it for it in period.exchanges if it.client != "other scope" and it.status == 404]
                ),
                "invalid_key": period.rate(period.of("wrong key")),
            },
            "Refused keys": {"intern key_scope": period.rate(period.of("other scope"))},
            "Refused connections": {
                "gateway-2 limit of a client": period.rate(
                    [it for it in period.of("third connection") if it.status == 429]
                )
            },
            "Tokens by model": {f"chat {kind}": value for kind, value in tokens.items()},
            "Tokens by key": {f"shop {kind}": value for kind, value in tokens.items()},
            "Cached input tokens": {"chat": Near(30 / 40)},
            "Responses without usage": {"chat": period.rate([it for it in period.of("chat") if it not in with_usage])},
            # Prometheus has one connection to the first gateway.
            "Connections": {"gateway-1": Near(period.records.connections + 1), "gateway-2": Near(2)},
            "Builds": {f"{name} {period.records.version}: Processes": Near(count) for name, count in builds.items()},
        }
    )


def cells(columns: Mapping[str, Values]) -> Values:
    return {f"{row}: {column}": value for column, rows in columns.items() for row, value in rows.items()}


def pipeline(period: Period) -> dict[str, Values]:
    by_pipeline = statuses(period)
    codes = {
        f"{name} {code}": items for name, found in by_pipeline.items() for code, items in group(found, str).items()
    }
    all_latencies = [time for times in latencies(period).values() for time in times]
    revision = {name: f"{name} {number}" for name, number in period.records.revisions.items()}
    ocr = [it for it in period.records.exchanges if it.client == "ocr"]
    by_node = group(period.at(*BATCH_STAGES), stage_names(period, by_node=True))
    waiting = period.level(waits(period, "speech") + waits(period, "ocr"))
    return (
        traffic_values(period)
        | worker_values(period, by_node=False)
        | queues(period)
        | streams(period)
        | jobs(period)
        | {
            "p50": {"": quantile(all_latencies, 0.5)},
            "p99": {"": quantile(all_latencies, 0.99)},
            "Waiting": {"": waiting},
            "Workers failing": figure(0),
            "Not ready": figure(0),
            # The window of an hour includes all earlier requests. The budget is 0.1 % of them.
            "Budget burn": {
                "": period.mean(lambda at: fmean(has_failed(it.status) for it in ocr if it.end <= at) / 0.001)
            },
            "Requests by code": each(codes, period.rate),
            "Errors by code": each({name: found for name, found in codes.items() if found[0] >= 400}, period.rate),
            "Requests by route": {
                f"{name} {ROUTES[name][0]['path']}": period.rate(it) for name, it in by_pipeline.items()
            },
            "Latency": quantiles(latencies(period)),
            "Latency by stage and component": {
                f"{SPEECH} queue": mean_time(ended_waits(period, "speech")),
                **{f"{stage} worker": mean_time(durations(period.at(stage))) for stage in (SPEECH, "render/draw")},
            },
            "Worker time by node": each(by_node, lambda work: mean_time(durations(work))),
            "Requests by revision": {revision[name]: period.rate(found) for name, found in by_pipeline.items()},
            "Failed requests by revision": {
                revision[name]: share([*map(has_failed, it)]) for name, it in by_pipeline.items()
            },
            "Latency by revision": quantiles({revision[name]: times for name, times in latencies(period).items()}),
        }
    )


def queues(period: Period) -> dict[str, Values]:
    size = fmean(len(work.ids) for work in period.at(SPEECH))
    timeouts = [it for it in period.of("ocr") if it.status == 408]
    is_late = [period.request[work.ids[0]].status == 408 for work in period.at("ocr/read")]
    return {
        "Wait in the queue": quantiles({SPEECH: ended_waits(period, "speech")}),
        "Expired in queues": {
            "ocr/read": period.rate([it for it in timeouts if it.body["id"] not in period.last_work])
        },
        "Late work": {"ocr/read": share(is_late)},
        "Batch fill": {SPEECH: Near(size / STAGES[SPEECH]["max_batch_size"])},
        "Batch size": {SPEECH: Near(size)},
    }


def streams(period: Period) -> dict[str, Values]:
    chats, calls = period.of("chat"), period.at("call")
    codes = [period.request[work.ids[0]].body.get("status", 200) for work in calls]
    parts = [line for it in chats for line in it.response.splitlines() if line.startswith(b"data: {")]
    open_streams = period.level((it.first_part, it.end) for it in period.records.exchanges if it.client == "chat")
    return {
        "Open streams": {CHAT: open_streams},
        "Time to first part": quantiles({CHAT: [it.first_part - it.start for it in chats]}),
        "Parts": {CHAT: period.rate(parts)},
        "Stream duration": quantiles({CHAT: [it.end - it.start for it in chats]}),
        "Calls by code": each(group(codes, lambda code: f"{CALL} {code}"), period.rate),
        "Failed calls": {CALL: share([*map(has_failed, codes)])},
        "Call duration": quantiles({CALL: durations(calls)}),
    }


def jobs(period: Period) -> dict[str, Values]:
    def result(work: Work) -> str:
        if period.last_work[work.ids[0]] != work:
            return "captions retried"
        return "captions failed" if period.request[work.ids[0]].body["status"] == 500 else "captions succeeded"

    attempts = group(period.at("captions/caption"), result)
    return {
        "Job attempts": each(attempts, period.rate) | {"backlog succeeded": period.rate(period.at("backlog/train"))},
        "Webhooks": {"delivered": period.rate([at for at, _ in period.records.webhooks if period.has(at)])},
        **backlog(period),
    }


def backlog(period: Period) -> dict[str, Values]:
    """Returns the panels about the jobs of `backlog`, which wait in the store and never for their replica."""
    submitted = period.records.jobs("backlog").values()
    ends = {work.ids[0]: work.end for work in period.records.work if work.stage == "backlog/train"}
    runs, route = period.at("backlog/train"), "backlog /backlog"

    def unfinished(at: float) -> list[float]:
        return [it.start for it in submitted if ends.get(it.body["id"], math.inf) > at]

    # A job counts as running on its way to the worker, so the gaps between two jobs at the worker do not count.
    running = Near(max(sum(other.start <= it.start < other.end for other in runs) for it in runs))
    # All other jobs and their results are tiny beside the requests that wait here.
    stored = sum(len(json.dumps(it.body)) for it in submitted)
    return {
        "Unfinished jobs": {
            f"{route} running": running,
            f"{route} queued": period.mean(lambda at: len(unfinished(at)) - running.value),
        },
        "Oldest job": {route: period.mean(lambda at: at - min(unfinished(at)))},
        "Job time": {
            "backlog waits": mean_time(it.start - period.request[it.ids[0]].start for it in runs),
            "backlog runs": mean_time(durations(runs)),
        },
        "Job store": {"used": Near(stored / (JOB_STORE_MIB << 20))},
    }


def node(period: Period) -> dict[str, Values]:
    [(_, rank)] = [worker for worker in period.workers() if worker[0] == "search/rank"]
    gpu = "agent-1 GPU 0"
    return (
        worker_values(period, by_node=True)
        | process_values(period, NODES)
        | {
            "Lease": figure(1),
            "Workers ready": figure(REPLICAS),
            "Not ready": figure(0),
            "Fullest disk": {"": disk(period)},
            "Clock": figure(0),
            "Uptime": {"": Near(period.middle - max(period.daemons[name][0].started for name in NODES))},
            "Certificate": {"": lifetime(period, *NODES)},
            "Worker CPU": {f"{rank[0].host} search/rank": cores(rank)},
            "Open files": {name: Near(fmean(it.open_files for it in period.daemons[name])) for name in NODES},
            "Unreachable nodes": {name: Near(0) for name in (*NODES, "gateway-1", "gateway-2")},
            # The values of nvml_stand_in.c.
            "GPU utilization": {gpu: Near(0.75)},
            "GPU memory": {gpu: Near(2048 / 81559)},
            "GPU temperature": {gpu: Near(55)},
            "GPU power": {gpu: Near(120.5)},
        }
    )


def control_plane(period: Period) -> dict[str, Values]:
    roles = {host: host.partition("-")[0].replace("control", "control-plane") for host in period.daemons}
    return {
        "Current leader": {"control-1": Near(1)},
        "Members up": figure(1),
        "Members": figure(1),
        "May fail": figure(0),
        "Contact losses": figure(0),
        "Next expiry": {"": lifetime(period, *period.daemons)},
        "Leader history": {"control-1": Near(1)},
        "Members without a leader": {"control-1": Near(0)},
        "Identities": {f"{host} {role}: Expires in": lifetime(period, host) for host, role in roles.items()},
        "Nodes": {"up": Near(len(NODES)), "down": Near(0)},
        "Replicas": {"ready": Near(REPLICAS, 0)},
        "Rollouts finished": {"promoted": Near(len(PIPELINES), 0)},
        "Store": {"control-1": Near(fmean(period.records.store_bytes))},
    }


BOARDS = {"overview": overview, "pipeline": pipeline, "node": node, "control-plane": control_plane}
