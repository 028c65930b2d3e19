"""Stages with `preload` on a cluster. The agent declares two GPUs, and isolates pipelines if the kernel can."""

import contextlib
import os
import signal
import sys
from pathlib import Path

import pytest
from hosts.isolation.test_isolation import CREATE_RULESET, LANDLOCK, WITHOUT_LANDLOCK
from kit import Cluster, Load, call, fetch, is_running, wait_until

SECRET = "made-up-secret-value"
SECRETS = {"TOKEN": {"secret": "token"}, "FILE": {"secret_file": "token"}}
REFUSED = "the stage starts without `preload`"
PIDFD_OPEN = 434
long = pytest.mark.long


@contextlib.contextmanager
def start_cluster(*flags, **options):
    with Cluster() as cluster:
        root = cluster.directory
        (root / "hidden").mkdir()
        cluster.mosectl("secret", "keygen", root / "hidden/secrets.key")
        cluster.start_member(1, f"--secrets-key={root}/hidden/secrets.key")
        flags += ("--gpu=A100:80GiB", "--gpu=A100:80GiB", "--forward-grace=1s", f"--data-dir={root}/data")
        cluster.start_agent(1, *flags, env={"HOME": root / "data"}, **options)
        cluster.start_gateway()
        cluster.wait_until_ready()
        cluster.mosectl("secret", "set", "token", input=SECRET)
        yield cluster


@pytest.fixture(scope="module")
def shared_cluster():
    with start_cluster("--isolation=auto") as cluster:
        yield cluster


@pytest.fixture
def cluster(shared_cluster):
    yield shared_cluster
    for name in {found["name"] for found in shared_cluster.status()["pipelines"] if found["phase"] == "serving"}:
        shared_cluster.mosectl("delete", name)


class Pipeline:
    """Has the stage `model`, followed by `others`. `keys` belong to the pipeline, and `settings` to this stage."""

    def __init__(self, cluster, name, keys=(), others=(), **settings):
        self.cluster, self.name, self.url = cluster, name, f"{cluster.url}/{name}"
        self.stage = {"name": "model", "worker": "preloaded:Probe", "preload": True, "timeout": "1m"} | settings
        self.manifest = {"pipeline": name, "source": Path(__file__).parent / "service", "timeout": "1m", **dict(keys)}
        self.manifest |= {"stages": [self.stage, *others], "routes": [{"path": f"/{name}", "stages": ["model"]}]}

    def deploy(self):
        self.cluster.deploy(self.manifest)
        return self

    def call(self, request=""):
        return call(self.url, request)

    def status(self):
        return [found for found in self.cluster.status()["pipelines"] if found["name"] == self.name][-1]

    def refusal(self):
        return wait_until(lambda: self.status()["templates"][0]["refusal"], "a refusal", ignore=(KeyError,))

    def replace(self, worker):
        """Kills the only worker, and returns its successor."""
        os.kill(worker["pid"], signal.SIGKILL)
        wait_for_end(worker["pid"])
        return self.call()

    def wait_for_error(self, text):
        wait_until(lambda: any(text in str(each["last_error"]) for each in self.status()["replicas"]), text)

    def stop_when_idle(self):
        """Returns the worker that has stopped."""
        wait_for_end((worker := self.call())["pid"])
        return worker


def wait_for_end(*pids):
    wait_until(lambda: not any(map(is_running, pids)), f"the end of the processes {pids}")


def are_siblings(one, other):
    return one["importer"] == other["importer"] and len({one["importer"], one["pid"], other["pid"]}) == 3


def test_a_kill_ends_the_daemons_of_a_fork_but_neither_its_sibling_nor_the_template(cluster):
    pipeline = Pipeline(cluster, "kill", gpus=1, memory="200MiB").deploy()
    first, seen = pipeline.call("daemon"), {}
    cluster.mosectl("scale", "kill", "model=2")

    def send():
        worker = pipeline.call()
        seen[worker["pid"]] = worker

    with Load(*[send] * 4, pause=0) as load:
        load.wait_until(lambda: len(seen) == 2, "both replicas")
        os.kill(first["pid"], signal.SIGKILL)
        load.wait_until(lambda: len(seen) == 3, "the successor")
    sibling, successor = (worker for pid, worker in seen.items() if pid != first["pid"])
    assert are_siblings(first, sibling) and are_siblings(first, successor)
    assert [(each["id"], each["gpus"]) for each in (first, sibling, successor)] == [(1, "0"), (2, "1"), (1, "0")]
    assert is_running(sibling["pid"]) and not is_running(first["daemon"])
    pipeline.wait_for_error("killed by signal 9")
    [template] = pipeline.status()["templates"]
    assert template.pop("memory") > 1 << 20
    assert template == {"stage": "model", "node": "agent-1", "pid": first["importer"], "refusal": None}
    assert "TEMPLATE OF" in cluster.mosectl("status")


def test_a_fork_keeps_its_secrets_and_its_sandbox_and_outlives_its_template(cluster):
    pipeline = Pipeline(cluster, "secrets", env=SECRETS).deploy()
    first = pipeline.call()
    assert are_siblings(first, pipeline.replace(first))
    (hidden := cluster.directory / "data/note").write_text("read")
    assert pipeline.call({"read": str(hidden)}) == ("denied" if LANDLOCK >= 2 else "read")

    os.kill(first["importer"], signal.SIGKILL)
    agent = cluster.daemons["agent-1"]
    agent.wait_for_log("template failed; the next start creates a new one")
    orphan = pipeline.call("secrets")
    assert are_siblings(first, orphan) and orphan["length"] == len(SECRET)
    wait_until(lambda: "called with" in agent.output, "the output of the fork")
    assert "imported with" in agent.output and SECRET not in agent.output

    successor = pipeline.replace(orphan)
    assert successor["importer"] not in (first["importer"], successor["pid"])
    pipeline.wait_for_error("its template has not reported how")
    wait_until(lambda: not Path(orphan["file"]).exists(), "the removal of the secret's file")


def test_forks_call_forks_and_a_cuda_error_leads_to_a_new_fork(cluster):
    callee = {"name": "callee", "worker": "preloaded:Probe", "preload": True, "timeout": "1m"}
    pipeline = Pipeline(cluster, "calls", others=[callee], worker="preloaded:Caller", calls={"callee": "callee"})
    first = pipeline.deploy().call()
    assert fetch(pipeline.url, b'"cuda"').status >= 500
    second = pipeline.replace(first)
    assert are_siblings(first, second) and are_siblings(first["callee"], second["callee"])


@pytest.mark.parametrize(
    ("fault", "reason"), [pytest.param("open file", "preloaded.py", marks=long), ("fork fails", "no device")]
)
def test_workers_start_as_usual_after_a_refusal(cluster, fault, reason):
    pipeline = Pipeline(cluster, fault.replace(" ", "-"), replicas=2, env={"FAULT": fault}).deploy()
    worker = pipeline.call()
    assert worker["pid"] == worker["importer"] and worker["preloaded"]
    assert reason in pipeline.refusal()
    assert [replica["restarts"] for replica in pipeline.status()["replicas"]] == [0, 0]
    assert [each["pipeline"] for each in cluster.daemons["agent-1"].log_fields(REFUSED)].count(pipeline.name) == 1


@long
@pytest.mark.parametrize(("worker", "concurrency"), [("Probe", 1), ("AsyncProbe", 2)])
def test_a_hang_in_the_first_call_refuses_the_template(cluster, worker, concurrency):
    settings = {"worker": f"preloaded:{worker}", "max_concurrency": concurrency, "timeout": "1s"}
    pipeline = Pipeline(cluster, f"hang-{concurrency}", **settings).deploy()
    assert fetch(pipeline.url, b'"invalid"').status == 500
    found = wait_until(lambda: pipeline.call("hang"), "a response", ignore=(AssertionError,))
    assert found["pid"] == found["importer"]
    assert "hung in its first call" in pipeline.refusal()


@long
def test_a_fork_may_compute_for_long_in_its_first_call(cluster):
    pipeline = Pipeline(cluster, "compiles", timeout="1s").deploy()
    fetch(pipeline.url, b'{"compile": 14}')
    worker = wait_until(pipeline.call, "a response", ignore=(AssertionError,))
    assert worker["pid"] != worker["importer"] and pipeline.status()["replicas"][0]["restarts"] == 0


@long
def test_a_hang_in_the_start_of_a_fork_refuses_the_template(cluster):
    pipeline = Pipeline(cluster, "stalled", env={"FAULT": "fork hangs"})
    cluster.deploy(pipeline.manifest, "--timeout=3m", timeout=200)
    assert pipeline.call()["preloaded"] and "did nothing for 60s" in pipeline.refusal()


@pytest.mark.long
def test_forks_return_after_an_error_that_does_not_repeat(cluster):
    pipeline = Pipeline(cluster, "once", env={"FAULT": "fails once"}).deploy()
    assert "the hub is down" in pipeline.refusal()

    def start_fork():
        worker = pipeline.replace(pipeline.call())
        return worker["pid"] != worker["importer"]

    wait_until(start_fork, "a fork", pause=2)  # quicker kills would count as a crash loop
    wait_until(lambda: pipeline.status()["templates"][0]["pid"], "the new template", ignore=(KeyError,))


def test_an_import_that_fails_only_in_the_template_does_not_fail_the_stage(cluster):
    pipeline = Pipeline(cluster, "loop", worker="preloaded:LoopProbe").deploy()
    assert pipeline.call()["preloaded"] and "no running event loop" in pipeline.refusal()


@pytest.mark.parametrize(
    ("settings", "error"),
    [
        ({"replicas": 2, "env": [{"A": "1"}, {"A": "2"}]}, "it differs in A"),
        ({"worker": None, "engine": "serve {port}"}, "preload: only applies to workers"),
        pytest.param({"env": SECRETS | {"FAULT": "load fails"}}, "ValueError: no weights for ", marks=long),
        pytest.param({"env": {"FAULT": "init fails"}}, "ValueError: no device", marks=long),
        pytest.param({"env": {"FAULT": "load hangs"}, "start_timeout": "1s"}, "still loading after 1s", marks=long),
    ],
)
def test_a_deployment_fails_with_the_reason(cluster, settings, error):
    pipeline = Pipeline(cluster, "failing", **settings)
    if "engine" in settings:
        del pipeline.stage["worker"]
    with pytest.raises(AssertionError, match=error) as raised:
        pipeline.deploy()
    agent = cluster.daemons["agent-1"]
    assert SECRET not in f"{raised.value}{agent.output}"
    assert "failing" not in [each["pipeline"] for each in agent.log_fields(REFUSED)]


def test_a_template_survives_an_idle_stop_and_ends_with_its_pipeline(cluster):
    pipeline = Pipeline(cluster, "idle", {"idle_timeout": "1s"}, env=SECRETS).deploy()
    first = pipeline.stop_when_idle()
    assert are_siblings(first, pipeline.call("secrets"))
    cluster.mosectl("delete", "idle")
    wait_for_end(first["importer"])


@long
def test_a_new_value_of_a_secret_ends_the_template_of_a_stopped_pipeline(cluster):
    cluster.mosectl("secret", "set", "changing", input=SECRET)
    pipeline = Pipeline(
        cluster, "changing", {"idle_timeout": "1s"}, env=SECRETS | {"FILE": {"secret_file": "changing"}}
    )
    wait_for_end((first := pipeline.deploy().call("secrets"))["pid"])
    cluster.mosectl("secret", "set", "changing", "--rollout", input=SECRET * 2)
    wait_for_end(first["importer"])
    wait_until(lambda: not Path(first["file"]).exists(), "the removal of the old value")
    assert pipeline.call("secrets")["length"] == 2 * len(SECRET)


@long
def test_templates_survive_turns_on_the_gpus(cluster):
    pipelines = [Pipeline(cluster, name, {"idle_timeout": "1h"}, gpus=2).deploy() for name in ("turn-a", "turn-b")]
    a, b, next_a, next_b = (pipeline.call() for pipeline in pipelines * 2)
    assert are_siblings(a, next_a) and are_siblings(b, next_b)


@long
def test_a_template_that_does_not_respond_is_replaced(cluster):
    pipeline = Pipeline(cluster, "silent").deploy()
    first = pipeline.call()
    os.kill(first["importer"], signal.SIGSTOP)
    second = pipeline.replace(first)
    assert second["importer"] not in (first["importer"], second["pid"])
    wait_for_end(first["importer"])


@long
def test_a_reservation_evicts_an_unused_template(cluster):
    first = Pipeline(cluster, "evicted", {"idle_timeout": "1s"}).deploy().stop_when_idle()
    assert is_running(first["importer"])
    large = Pipeline(cluster, "large", memory=f"{cluster.status()['nodes'][0]['memory'] >> 20}MiB").deploy()
    wait_for_end(first["importer"])
    worker = large.call()
    assert are_siblings(worker, large.replace(worker))


@long
def test_the_limit_of_the_agent_evicts_an_unused_template():
    with start_cluster("--template-mib=1") as cluster:
        pipeline = Pipeline(cluster, "evicted", {"idle_timeout": "1s"}).deploy()
        wait_for_end(pipeline.stop_when_idle()["importer"])
        worker = pipeline.call()
        assert worker["pid"] != worker["importer"]


@long
@pytest.mark.parametrize("end", [signal.SIGTERM, signal.SIGKILL])
def test_templates_end_with_a_rollout_a_drain_and_their_agent(end):
    with start_cluster() as cluster:
        pipeline = Pipeline(cluster, "moving", max_requests=5).deploy()
        with Load(pipeline.call):
            first = pipeline.call()
            pipeline.stage["env"] = {"VERSION": "2"}
            pipeline.deploy()
            wait_for_end(first["importer"])
            second = pipeline.call()
            agent = cluster.start_agent(2)
            cluster.wait_until_ready()
            cluster.mosectl("node", "drain", "agent-1")
            wait_for_end(second["importer"])
        third = pipeline.call()
        agent.stop(end)
        wait_for_end(third["importer"], third["pid"])


@long
def test_a_host_without_pidfds_starts_workers_as_usual():
    launcher = [sys.executable, "-c", WITHOUT_LANDLOCK.replace(str(CREATE_RULESET), str(PIDFD_OPEN))]
    with start_cluster(launcher=launcher) as cluster:
        pipeline = Pipeline(cluster, "old").deploy()
        assert pipeline.call()["preloaded"] and "pidfd_open" in pipeline.refusal()
