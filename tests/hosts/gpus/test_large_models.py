"""Models that start slowly, and that fill the only GPU. The agent declares this GPU."""

import json
import subprocess
import threading
import urllib.error
import urllib.request
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from cluster import WAIT_TIMEOUT, Cluster, wait_until

from examples.conftest import reserved_port

# Limits the load of the client.
MAX_REQUESTS = 50_000
PAUSE = 0.01


@pytest.fixture
def service(tmp_path):
    with reserved_port() as port, ThreadPoolExecutor() as threads, Cluster(port) as cluster:
        cluster.start_agent(1, "--gpu=A100:80GiB")
        cluster.start_gateway(1)
        wait_until(lambda: cluster.status()["nodes"], "a node")
        yield Service(cluster, tmp_path, threads)


class Service:
    def __init__(self, cluster, gates, threads):
        self.cluster, self.gates, self.threads = cluster, gates, threads

    def open(self, *gates):
        for name in gates:
            (self.gates / name).touch()

    def manifest(self, version, decode=False, **settings):
        env = {"GATES": str(self.gates), "VERSION": version}
        stages = [{"name": "decode", "worker": "gated_model:Decode"}] * decode
        stages += [{"name": "model", "worker": "gated_model:Model", "gpus": 1, "env": env} | settings]
        source = str(Path(__file__).parent)
        path = self.gates / f"{version}.yaml"
        path.write_text(json.dumps({"pipeline": "p", "source": source, "timeout": "10m", "stages": stages}))
        return path

    def start(self, *arguments):
        return self.threads.submit(self.cluster.mosectl, *arguments)

    def progress(self, phase):
        """Waits until the model of the newest revision is in this phase, and has written something."""

        def find():
            replicas = [replica for found in self.cluster.status()["pipelines"][-1:] for replica in found["replicas"]]
            starts = [replica["start"] for replica in replicas if replica["stage"] == "model" and replica["start"]]
            return next((start for start in starts if start["phase"] == phase and start["last_line"]), None)

        return wait_until(find, f"the phase {phase}")

    def call(self):
        """Returns the version of the model, or the status and `retry-after` of an error."""
        try:
            with urllib.request.urlopen(f"{self.cluster.urls[0]}/inference", b"1", timeout=WAIT_TIMEOUT) as response:
                return json.load(response)
        except urllib.error.HTTPError as error:
            return error.code, error.headers["retry-after"]

    def wait_for(self, response):
        wait_until(lambda: self.call() == response, f"the response {response}")


def test_deploy_shows_the_phase_and_the_last_line_of_a_start(service, capfd):
    deploy = service.start("deploy", service.manifest("1"))
    assert service.progress("loading")["last_line"] == "shards: 2/6"
    output = []

    def is_shown():
        output.append(capfd.readouterr().err)
        return any(" is loading (" in line and line.endswith("): shards: 2/6") for line in "".join(output).split("\n"))

    wait_until(is_shown, "the progress in the output of deploy")
    service.open("loaded-1")
    wait_until(lambda: service.progress("warming up")["seconds"] > 0, "a time since the start")
    assert "starting (warming up)" in service.cluster.mosectl("status")
    service.open("warm")
    assert "is serving" in deploy.result()
    assert service.cluster.status()["pipelines"][0]["replicas"][0]["start"] is None


@pytest.mark.parametrize(
    ("settings", "flags", "expected"),
    [
        ({"start_timeout": "200ms"}, [], "the worker was still loading after 200ms: raise `start_timeout`"),
        ({}, ["--timeout=8s"], "if the start needs more time, raise `--timeout`"),
    ],
)
def test_a_late_start_names_its_limit(service, capfd, settings, flags, expected):
    with pytest.raises(subprocess.CalledProcessError):
        service.cluster.mosectl("deploy", service.manifest("1", **settings), *flags)
    assert expected in capfd.readouterr().err.partition("error: p revision")[2]


@pytest.mark.parametrize("decode", [False, True], ids=["one stage", "two stages"])
def test_the_only_replica_is_updated_and_rolled_back_in_place(service, capfd, decode):
    mosectl, unavailable = service.cluster.mosectl, (503, "1")
    service.open("warm", "loaded-1")
    mosectl("deploy", service.manifest("1", decode))
    service.wait_for("1")
    responses, stop = [], threading.Event()

    def send():
        for _ in range(MAX_REQUESTS):
            if [response := service.call()] != responses[-1:]:
                responses.append(response)
            if stop.wait(PAUSE):
                return

    def expect(*expected):
        wait_until(lambda: responses[-len(expected) :] == list(expected), f"the responses {expected}")

    client = service.threads.submit(send)
    try:
        expect("1")
        second = service.manifest("2", decode)
        for command in (["plan", "-f"], ["deploy"]):
            with pytest.raises(subprocess.CalledProcessError):
                mosectl(*command, second)
            error = capfd.readouterr().err
            assert "add `--in-place`" in error and "not healthy within" not in error
        assert "would stop first" in mosectl("plan", "-f", second, "--in-place")
        assert responses == ["1"]

        deploy = service.start("deploy", second, "--in-place")
        expect("1", unavailable)
        service.open("loaded-2")
        assert "is serving" in deploy.result()
        expect(unavailable, "2")

        deploy = service.start("deploy", service.manifest("broken", decode), "--in-place")
        expect("2", unavailable)
        service.open("loaded-broken")
        assert isinstance(deploy.exception(), subprocess.CalledProcessError)
        expect(unavailable, "2")
        assert "these weights do not fit" in capfd.readouterr().err.partition("error: p revision")[2]

        (service.gates / "loaded-1").unlink()
        rollback = service.start("rollback", "p")
        expect("2", unavailable)
        service.open("loaded-1")
        assert "is serving" in rollback.result()
        expect(unavailable, "1")
    finally:
        stop.set()
    client.result()
    assert responses == ["1", unavailable, "2", unavailable, "2", unavailable, "1"]
    assert "BlockingIOError" not in mosectl("logs", "p")
