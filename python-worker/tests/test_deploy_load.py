"""Tests the load and the advice of `mosectl status`, with two gateways and two nodes.

A fixed number of clients limits the number of open requests, however slow the machine is.
"""

import contextlib
import re
import shlex
from functools import partial
from http.client import HTTPConnection
from pathlib import Path

import kit
import pytest

pytestmark = pytest.mark.slow

SERVICES = Path(__file__).parents[2] / "tests/support/services"
MODEL = {"name": "model", "worker": "timed:Model", "args": {"millis": 200}}
CALLER = {"name": "caller", "worker": "timed:Caller", "calls": {"model": "model"}, "max_concurrency": 2}
CLIENTS = 8
# The stages of each pipeline, and the remedy for its stage `model`.
PROBLEMS = {
    "few": ([MODEL | {"replicas": 2}], "`replicas` to 4"),
    "later": ([MODEL | {"name": "first", "args": {"millis": 0}}, MODEL], "`replicas` to 2"),
    "small": ([MODEL | {"max_batch_size": 2}], "`max_batch_size` to"),
    "window": ([MODEL | {"max_batch_size": 32, "max_wait": "1s"}], "`batching` to adaptive"),
    "slots": ([MODEL | {"worker": "timed:Remote", "max_concurrency": 2}], "`max_concurrency` to 8, because"),
    "blocked": ([MODEL | {"worker": "timed:Blocking", "max_concurrency": 2}], "Move them to `asyncio.to_thread`"),
    "callee": ([CALLER, MODEL], "`replicas` to 2"),
    "capped": ([MODEL | {"max_replicas": 1}], "`max_replicas` to 2"),
    "gpu": ([MODEL | {"gpus": 1}], "no node has room"),
}


@pytest.fixture
def cluster():
    with kit.Cluster() as cluster:
        cluster.start(gateways=2)
        cluster.start_agent(2, "--gpu=fake:24GiB")
        cluster.wait_until_ready()
        yield cluster


def deploy(cluster, name, stages, **keys):
    route = ["caller"] if CALLER in stages else [stage["name"] for stage in stages]
    routes = [{"path": f"/{name}", "stages": route}]
    cluster.deploy({"pipeline": name, "source": SERVICES, "stages": stages, "routes": routes, "timeout": "60s", **keys})


def clients(cluster, name):
    return [partial(kit.fetch, f"{url}/{name}", b"1") for url in cluster.urls] * (CLIENTS // 2)


def wait_for(cluster, name, condition):
    """Returns the newest revision of a pipeline as soon as it meets the condition."""

    def check():
        revision = cluster.json("status", name)["pipelines"][-1]
        assert revision["stages"][0]["load"] and condition(revision), revision
        return revision

    return cluster.wait_until(check, f"the load of {name}", ignore=(AssertionError,), pause=0.2)


def advises(remedy):
    return lambda it: it["advice"] and it["advice"]["stage"] == "model" and remedy in it["advice"]["remedy"]


def counts_each_request_once(revision):
    """By Little's law, the rate times the latency is the number of open requests.

    Fewer are open if the clients are slow. `make bench-agreement` compares the figures with those of a client.
    """
    whole, stage = revision["load"], revision["stages"][0]["load"]
    counts = [whole["rate"] * (whole["p50_ms"] or 0), stage["rate"] * (stage["latency_ms"] or 0)]
    # Gateways and nodes count the same requests at any speed, unless the report of a process is missing.
    has_all_reports = whole["rate"] == pytest.approx(stage["rate"], rel=0.25)
    return has_all_reports and all(0 < count <= 1250 * CLIENTS for count in counts)


@pytest.mark.long
def test_each_problem_is_named(cluster):
    for name, (stages, _) in PROBLEMS.items():
        deploy(cluster, name, stages)
    deploy(cluster, "healthy", [MODEL | {"worker": "timed:Remote", "max_concurrency": 32}])
    idle = wait_for(cluster, "few", bool)
    assert (idle["load"]["rate"], idle["load"]["p99_ms"], idle["advice"]) == (0, None, None)
    assert "BUSY" not in cluster.mosectl("status")

    with kit.Load(*(client for name in [*PROBLEMS, "healthy"] for client in clients(cluster, name)), pause=0):
        found = {name: wait_for(cluster, name, advises(remedy)) for name, (_, remedy) in PROBLEMS.items()}
        assert 1.5 < found["small"]["stages"][0]["load"]["batch"] <= 2
        for name in ["few", "small", "window", "slots"]:
            wait_for(cluster, name, counts_each_request_once)
        assert wait_for(cluster, "healthy", counts_each_request_once)["advice"] is None
        cluster.wait_until(lambda: "time.sleep(" in cluster.mosectl("logs", "blocked"), "the blocking line")
        command = found["later"]["advice"]["command"]
        cluster.wait_until(lambda: command in cluster.mosectl("status"), "advice in the status")
        cluster.wait_until(lambda: command in cluster.mosectl("describe", "later"), "advice in the description")
        assert "SLOW stays 0" in cluster.mosectl("describe", "later")
        assert "model 2/2" in cluster.mosectl(*shlex.split(command)[1:])


@pytest.mark.parametrize("stage", [{}, {"worker": "timed:Remote", "max_concurrency": 2}], ids=["ring", "connections"])
@pytest.mark.long
def test_late_work_is_told_from_requests_that_expire(cluster, stage):
    def leave(url):
        with contextlib.closing(HTTPConnection(url.removeprefix("http://"), timeout=0.3)) as connection:
            connection.request("POST", "/slow", b"1")
            with pytest.raises(TimeoutError):
                connection.getresponse()

    def losses(revision):
        load = revision["stages"][0]["load"]
        return load["late"], load["expired"] > 0

    deploy(cluster, "slow", [MODEL | stage | {"args": {"millis": 2000}}])
    deploy(cluster, "quick", [MODEL | stage])
    with kit.Load(*[partial(leave, url) for url in cluster.urls] * 8, *clients(cluster, "quick")):
        slow = wait_for(cluster, "slow", lambda it: losses(it) == (1, True))
        assert losses(wait_for(cluster, "quick", lambda it: it["stages"][0]["load"]["rate"])) == (0, False)
    assert stage or slow["stages"][0]["load"]["work_ms"] >= 2000, "skipped requests are no work"
    assert sum(kit.read_metric(url, "mosec_dispatch_expired_total") for url in cluster.urls) > 0
    metrics = "".join(kit.fetch_text(f"{cluster.agent_url(number)}/metrics") for number in (1, 2))
    counted = re.findall(r'mosec_agent_requests_total{pipeline="(\w+)",result="(in_time|late)".*} [1-9]', metrics)
    assert set(counted) == {("slow", "late"), ("quick", "in_time")}


@pytest.mark.long
def test_the_advice_and_autoscaling_see_the_requests_that_expire(cluster):
    """Each pipeline has 64 clients, and can answer 10 within the timeout. Its arrivals must include all others."""

    def send(url, name):
        if kit.fetch(f"{url}/{name}", b"1").status == 408:
            expired.append(name)

    def sees_overload(revision):
        arrivals = re.search(r"([\d.]+) requests/s", revision["stages"][-1]["size_reason"] or "")
        includes_expired = arrivals and float(arrivals[1]) >= revision["stages"][0]["load"]["expired"] > 0
        return includes_expired and advises("`max_replicas` to 2")(revision)

    pipelines = {"alone": [], "later": [MODEL | {"name": "first", "args": {"millis": 0}}]}
    for name, earlier in pipelines.items():
        deploy(cluster, name, [*earlier, MODEL | {"max_replicas": 1}], timeout="2s")
    expired = []
    with kit.Load(*[partial(send, url, name) for name in pipelines for url in cluster.urls] * 32) as load:
        load.wait_until(lambda: min(map(expired.count, pipelines)) >= 256, "expired requests")
        for name in pipelines:
            wait_for(cluster, name, sees_overload)


def test_a_canary_has_its_own_figures_until_the_load_ends(cluster):
    rollout = {"canary": {"replicas": 1, "weight": "50%"}, "min_healthy_time": "0s"}
    deploy(cluster, "p", [MODEL | {"args": {"millis": 0}}], rollout=rollout)
    deploy(cluster, "p", [MODEL], rollout=rollout, capacity=2)
    with kit.Load(*clients(cluster, "p") * 2):
        canary = wait_for(cluster, "p", lambda it: it["load"]["rejections"] and advises("abort the rollout")(it))
        wait_for(cluster, "p", advises("lower the canary's `weight`"))
    assert canary["stages"][0]["load"]["work_ms"] >= 200
    assert canary["load"]["errors"] == 0
    wait_for(cluster, "p", lambda it: it["load"]["rate"] == it["stages"][0]["load"]["busy"] == 0 and not it["advice"])


def test_settings_that_leave_replicas_idle_are_named(cluster):
    def names(setting):
        return lambda it: it["advice"] and f"`{setting}`" in it["advice"]["problem"]

    def client(name, seconds, headers):
        return partial(kit.fetch, f"{cluster.url}/{name}", str(seconds).encode(), headers)

    stage = {"name": "model", "worker": "timed:Requested", "replicas": 2}
    deploy(cluster, "bound", [stage | {"affinity": "header:x-tenant"}], timeout="10m")
    deploy(cluster, "keyed", [stage | {"replicas": 1}], keys="required")
    key = cluster.mosectl("key", "create", "--name=app", "--rate=1/min").strip()
    # The slow tenant has a small share of the requests, so it keeps one replica.
    slow = [client("bound", 1, {"x-tenant": "slow"})] * 4
    quick = [client("bound", 0, {"x-tenant": str(tenant)}) for tenant in range(12)]
    with kit.Load(*slow, *quick, client("keyed", 0, {"x-api-key": key}), pause=0.1):
        wait_for(cluster, "bound", names("affinity"))
        wait_for(cluster, "keyed", names("rate"))
