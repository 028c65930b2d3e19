"""A cluster with steady traffic of many kinds, whose clients and workers record what happens."""

import contextlib
import itertools
import json
import re
import ssl
import time
from collections.abc import Callable, Iterator, Mapping
from functools import partial
from http.client import HTTPConnection
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from threading import Thread
from typing import Any

import psutil
from kit import TIMEOUT, Cluster, Load, gpu_stand_in
from live_cluster import SERVICE

from .records import Exchange, Records, Usage, Work

# Prometheus misses the events before its first scrape in the period, and after its last one. These are less than 2 %,
# because each kind of event is frequent. The exception is `render`, with four responses in the period. The period
# therefore begins and ends a few seconds after one of them.
PERIOD, AFTER_RENDER = 116, 5
JOB_STORE_MIB = 100
PARALLEL_JOBS, JOB_SECONDS = 8, 16
NODES = ("agent-1", "agent-2")
STAGES: dict[str, dict[str, Any]] = {
    "search/embed": {"worker": "Sleep", "replicas": 2, "spread": {"by": "node"}, "args": {"mebibytes": 200}},
    "search/rank": {"worker": "Compute"},
    "speech/transcribe": {"worker": "Batches", "max_batch_size": 4, "max_wait": "300ms"},
    "render/draw": {"worker": "Sleep", "timeout": "60s"},
    "chat/model": {"worker": "Chat", "calls": {"guard": "guard"}, "max_concurrency": 20, "timeout": "30s"},
    "chat/guard": {"worker": "Sleep", "replicas": 2, "node_selector": {"node": "agent-2"}},
    "captions/caption": {"worker": "Sleep", "replicas": 3},
    "backlog/train": {"worker": "Concurrent", "max_concurrency": PARALLEL_JOBS, "timeout": "60s"},
    "ocr/read": {"worker": "Sleep", "replicas": 3, "timeout": "30s", "node_selector": {"node": "agent-1"}},
}
PIPELINES: dict[str, dict[str, Any]] = {
    "search": {"timeout": "30s"},
    "speech": {"timeout": "30s", "capacity": 64},
    "render": {"timeout": "90s"},
    "chat": {"timeout": "30s", "keys": "required", "routes": [{"path": "/v1/chat/completions", "models": ["chat"]}]},
    "captions": {"routes": [{"path": "/captions", "jobs": True}]},
    "backlog": {"routes": [{"path": "/backlog", "jobs": {"parallel": PARALLEL_JOBS}}], "drain_timeout": "1s"},
    "ocr": {"timeout": "3s", "capacity": 12},
}
ROUTES = {name: pipeline.get("routes", [{"path": f"/{name}"}]) for name, pipeline in PIPELINES.items()}
# Each client of a kind sends these bodies in turn.
BODIES: dict[str, list[dict[str, Any]]] = {
    "search": [{"seconds": 0.15, "status": status} for status in (200, 500, 200, 422, 200, 200)] + [{"seconds": 0.6}],
    "speech": [{"seconds": 1.2}],
    "render": [{"seconds": 0.1}, *[{"seconds": 28}] * 100],
    "chat": [
        {"model": "chat", "stream": True, "seconds": 0.8, "status": 500},
        *[{"model": "chat", "stream": True, "seconds": 0.2, "stream_options": {"include_usage": True}}] * 2,
    ],
    "captions": [{"seconds": 0.4, "status": status} for status in (200, 200, 200, 500)],
    "ocr": [{"seconds": seconds} for seconds in (0.6, 0.6, 0.6, 3.3)],
}
# These jobs are submitted at the start. They are long beside the time that passes between two of them. The first ones
# make the others end at different times, and the last ones only fill the store.
BACKLOG: list[dict[str, Any]] = [
    *({"seconds": JOB_SECONDS * number / PARALLEL_JOBS} for number in range(PARALLEL_JOBS)),
    *[{"seconds": JOB_SECONDS}] * 130,
    *[{"seconds": JOB_SECONDS, "data": "x" * 450_000}] * 60,
]


def run(cluster: Cluster) -> Records:
    """Deploys the pipelines, and runs their clients until the period has ended."""
    records = Records()
    with _webhook_receiver(cluster, records):
        for name in PIPELINES:
            cluster.deploy(_manifest(cluster, name))
        with _clients(cluster, records):
            cluster.wait_until(lambda: sum(it.client == "render" for it in records.exchanges) == 2, "a long response")
            time.sleep(AFTER_RENDER)
            records.start = time.time()
            while time.time() < records.start + PERIOD:
                _sample(cluster, records)
                time.sleep(1)
            records.end = records.start + PERIOD
            # Jobs are known only by their webhooks, which need further successes to blame a job.
            submitted = set(records.jobs("captions"))
            cluster.wait_until(lambda: submitted <= {job["id"] for _, job in records.webhooks}, "the end of the jobs")
    records.work = [Work(**json.loads(line)) for line in (cluster.directory / "work").read_text().splitlines()]
    _read_facts(cluster, records)
    return records


def start(cluster: Cluster) -> None:
    cluster.start(agents=0, gateways=0)
    driver = gpu_stand_in.install(cluster.directory, "ok")
    for number in (1, 2):
        cluster.start_agent(number, f"--data-dir=agent-{number}", env=driver if number == 1 else {})
    jobs = ["--job-store=jobs.db", f"--job-store-mib={JOB_STORE_MIB}", f"--webhooks={_webhook(cluster)}"]
    cluster.start_gateway(1, "--data-dir=gateway-1", *jobs)
    admin = f"--admin={cluster.admin_addresses['gateway-2']}"
    cluster.start_gateway(2, "--data-dir=gateway-2", "--max-client-connections=2", admin, *jobs)
    cluster.wait_until_ready()


def _webhook(cluster: Cluster) -> str:
    return f"http://{cluster.addresses['webhooks']}/done"


def _manifest(cluster: Cluster, name: str) -> dict[str, Any]:
    stages = [
        stage
        | {"name": label.partition("/")[2], "worker": f"measured:{stage['worker']}"}
        | {"args": stage.get("args", {}) | {"log": cluster.directory / "work", "stage": label}}
        for label, stage in STAGES.items()
        if label.startswith(f"{name}/")
    ]
    return PIPELINES[name] | {"pipeline": name, "source": SERVICE, "stages": stages, "routes": ROUTES[name]}


@contextlib.contextmanager
def _clients(cluster: Cluster, records: Records) -> Iterator[None]:
    ids = itertools.count()
    first, second = (partial(HTTPConnection, cluster.addresses[f"gateway-{n}"], timeout=TIMEOUT) for n in (1, 2))

    def send(
        client: str, connection: HTTPConnection, path: str, bodies: Iterator[Any], headers: Mapping[str, str]
    ) -> None:
        body, start = next(bodies) | {"id": next(ids)}, time.time()
        # A gateway that refuses a connection may close it before a body is written.
        connection.request("POST", path, None if path == "/missing" else json.dumps(body), dict(headers))
        response = connection.getresponse()
        line, first_part = response.readline(), time.time()
        content = line + response.read()
        records.exchanges.append(Exchange(client, body, start, first_part, time.time(), response.status, content))

    def load(client: str, count: int, pause: float, like: str = "", **headers: str) -> Load:
        """Returns clients of the first gateway. `like`: the pipeline whose route they use, unless it has their name."""
        path, bodies = ROUTES[like or client][0]["path"], itertools.cycle(BODIES[like or client])
        return Load(*(partial(send, client, first(), path, bodies, headers) for _ in range(count)), pause=pause)

    def key(name: str, *flags: str) -> str:
        return "Bearer " + cluster.mosectl("key", "create", f"--name={name}", *flags)

    def lost(client: str, connection: HTTPConnection, headers: Mapping[str, str] = {}) -> Callable[[], None]:
        return partial(send, client, connection, "/missing", itertools.repeat({}), headers)

    loads = [
        load("search", 2, 0.15),
        load("speech", 30, 0),
        load("render", 1, 1),
        load("chat", 16, 0.1, authorization=key("shop")),
        load("captions", 1, 0.35, prefer="respond-async", **{"mosec-webhook": _webhook(cluster)}),
        load("ocr", 21, 0.5),
        load("wrong key", 1, 0.5, like="chat", authorization="Bearer wrong"),
        load("other scope", 1, 0.3, like="chat", authorization=key("intern", "--pipelines=ocr")),
        # These two keep all connections that the second gateway gives this host.
        Load(lost("unknown path", second()), lost("unknown path", second()), pause=0.7),
    ]
    records.connections = sum(len(each.counts) for each in loads[:-1])
    for body in BACKLOG:
        with contextlib.closing(first()) as connection:
            send("backlog", connection, "/backlog", iter([body]), {"prefer": "respond-async"})
    with contextlib.ExitStack() as stack:
        for each in loads:
            stack.enter_context(each)
        loads[-1].wait_for_responses(1)
        with Load(lost("third connection", second(), {"connection": "close"}), pause=0.5):
            yield


@contextlib.contextmanager
def _webhook_receiver(cluster: Cluster, records: Records) -> Iterator[None]:
    class Receiver(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            records.webhooks.append((time.time(), json.loads(self.rfile.read(int(self.headers["content-length"])))))
            self.send_response_only(204)
            self.end_headers()

    host, port = cluster.addresses["webhooks"].split(":")
    with ThreadingHTTPServer((host, int(port)), Receiver) as server:
        Thread(target=server.serve_forever, daemon=True).start()
        try:
            yield
        finally:
            server.shutdown()


def _daemons(cluster: Cluster) -> dict[str, str]:
    """Returns the name in the cluster of each daemon of the product."""
    return {name: name.replace("member", "control") for name in cluster.daemons if name != "prometheus"}


def _sample(cluster: Cluster, records: Records) -> None:
    log = (cluster.directory / "member-1/log").rglob("*")
    records.store_bytes.append(sum(file.stat().st_size for file in log if file.is_file()))
    for name, host in _daemons(cluster).items():
        daemon = psutil.Process(cluster.daemons[name].process.pid)
        for process in [daemon, *daemon.children()]:
            with contextlib.suppress(psutil.NoSuchProcess), process.oneshot():
                memory, cpu = process.memory_info(), process.cpu_times()
                sizes = memory.rss, memory.rss - memory.shared, process.num_fds()
                usage = Usage(
                    time.time(), process.create_time(), cpu.user + cpu.system, *sizes, host, process != daemon
                )
                records.usage.setdefault(process.pid, []).append(usage)


def _read_facts(cluster: Cluster, records: Records) -> None:
    for name, host in _daemons(cluster).items():
        end = cluster.run("openssl", "x509", "-noout", "-enddate", "-in", f"{name}-identity/cert.pem").stdout
        records.expiries[host] = ssl.cert_time_to_seconds(end.strip().removeprefix("notAfter="))
    shares = cluster.run("df", "--output=pcent,ipcent", ".").stdout
    records.disk_used = max(map(int, re.findall(r"(\d+)%", shares))) / 100
    records.revisions = {name: cluster.json("history", name)[0]["revision"] for name in PIPELINES}
    records.version = cluster.mosectl("--version").split()[1]
