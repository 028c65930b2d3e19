"""Models that start slowly, and that fill the only GPU. The agent declares this GPU."""

import json
import re
from pathlib import Path

import pytest
from kit import Cluster, Load, fetch, wait_until


@pytest.fixture
def service(tmp_path):
    with Cluster() as cluster:
        cluster.start(agents=0)
        cluster.start_agent(1, "--gpu=A100:80GiB")
        wait_until(lambda: cluster.status()["nodes"], "a node")
        yield Service(cluster, tmp_path)


class Service:
    def __init__(self, cluster, gates):
        self.cluster, self.gates = cluster, gates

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

    def progress(self, phase):
        """Waits until the model of the newest revision is in this phase, and has written something."""

        def find():
            replicas = [replica for found in self.cluster.status()["pipelines"][-1:] for replica in found["replicas"]]
            starts = [replica["start"] for replica in replicas if replica["stage"] == "model" and replica["start"]]
            return next((start for start in starts if start["phase"] == phase and start["last_line"]), None)

        return wait_until(find, f"the phase {phase}")

    def call(self):
        """Returns the version of the model, or the status and `retry-after` of an error."""
        status, headers, body = fetch(f"{self.cluster.url}/inference", b"1")
        return json.loads(body) if status == 200 else (status, headers.get("retry-after"))


def test_deploy_shows_the_phase_and_the_last_line_of_a_start(service):
    deploy = service.cluster.start_mosectl("deploy", service.manifest("1"))
    assert service.progress("loading")["last_line"] == "shards: 2/6"
    wait_until(lambda: re.search(r" is loading \(.*\): shards: 2/6$", deploy.output, re.M), "the progress of deploy")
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
@pytest.mark.long
def test_a_late_start_names_its_limit(service, settings, flags, expected):
    error = service.cluster.run_mosectl("deploy", service.manifest("1", **settings), *flags, status=1).stderr
    assert expected in error.partition("error: p revision")[2]


@pytest.mark.parametrize("decode", [pytest.param(False, marks=pytest.mark.long), True], ids=["one stage", "two stages"])
def test_the_only_replica_is_updated_and_rolled_back_in_place(service, decode):
    mosectl, unavailable = service.cluster.mosectl, (503, "1")
    service.open("warm", "loaded-1")
    mosectl("deploy", service.manifest("1", decode))
    wait_until(lambda: service.call() == "1", "the first version")
    responses = []

    def send():
        if [response := service.call()] != responses[-1:]:
            responses.append(response)

    def expect(*expected):
        wait_until(lambda: responses[-len(expected) :] == list(expected), f"the responses {expected}")

    with Load(send, pause=0.02):
        expect("1")
        second = service.manifest("2", decode)
        for command in (["plan", "-f"], ["deploy"]):
            error = service.cluster.run_mosectl(*command, second, status=1).stderr
            assert "add `--in-place`" in error and "not healthy within" not in error
        assert "would stop first" in mosectl("plan", "-f", second, "--in-place")
        assert responses == ["1"]

        deploy = service.cluster.start_mosectl("deploy", second, "--in-place")
        expect("1", unavailable)
        service.open("loaded-2")
        assert "is serving" in deploy.result()
        expect(unavailable, "2")

        deploy = service.cluster.start_mosectl("deploy", service.manifest("broken", decode), "--in-place")
        expect("2", unavailable)
        service.open("loaded-broken")
        assert "these weights do not fit" in deploy.result(status=1).partition("error: p revision")[2]
        expect(unavailable, "2")

        (service.gates / "loaded-1").unlink()
        rollback = service.cluster.start_mosectl("rollback", "p")
        expect("2", unavailable)
        service.open("loaded-1")
        assert "is serving" in rollback.result()
        expect(unavailable, "1")
    assert responses == ["1", unavailable, "2", unavailable, "2", unavailable, "1"]

    # The flag applies to one restart, and does not become a setting of the pipeline.
    assert "is serving" in mosectl("rollout", "restart", "p", "--in-place")
    assert "no changes" in mosectl("deploy", service.manifest("1", decode), "--if-changed")
    assert "add `--in-place`" in service.cluster.run_mosectl("rollout", "restart", "p", status=1).stderr
    assert "BlockingIOError" not in mosectl("logs", "p")
