"""Tests the warning about replicas that do not use their GPUs, with the stand-in for NVIDIA's driver."""

import json
import os
import sys
from pathlib import Path

import pytest
from kit import Cluster, Service, call, fetch_text, gpu_stand_in

WARNING = "has served requests without using its reserved"
#: No process of Linux has this ID, as if the driver reported that of the host in a container.
FOREIGN_PID = 5_000_000

pytestmark = pytest.mark.skipif(
    not os.path.realpath("/proc/self/ns/pid").endswith("[4026531836]"),
    reason="needs the process IDs of the host",
)


class Host(Cluster):
    def start_with(self, gpus, directory):
        driver = gpu_stand_in.install(directory, gpus)
        self.contexts = driver["STAND_IN_CONTEXTS"]
        self.start(agents=0)
        self.start_agent(env=driver)
        self.wait_until_ready()

    def serve(self, name, *flags, **settings):
        env = {"CONTEXTS": str(self.contexts), "RECORDS": str(self.directory)}
        stage = {"name": "s", "env": env, "gpus": 1, "timeout": "60s"} | settings
        stage |= {} if "engine" in stage or "worker" in stage else {"worker": "gpu_user:Lazy"}
        manifest = {"pipeline": name, "source": str(Path(__file__).parent), "stages": [stage]}
        file = self.directory / "pipeline.yaml"
        file.write_text(json.dumps(manifest | {"routes": [{"path": f"/{name}"}]}))
        return self.run_mosectl("deploy", file, *flags)

    def replica(self, name):
        (revision,) = [it for it in self.status()["pipelines"] if it["name"] == name and it["phase"] == "serving"]
        return revision["replicas"][0]

    def wait_for_unused(self, name, count):
        self.wait_until(lambda: len(self.replica(name)["unused_gpus"]) == count, f"{count} unused GPUs of {name}")


@pytest.fixture
def host():
    with Host() as cluster:
        yield cluster


def test_the_warning_lasts_from_the_first_request_until_each_gpu_is_used(host, tmp_path):
    host.start_with("ok ok ok ok", tmp_path)
    assert WARNING not in host.serve("lazy", gpus=2).stderr + host.mosectl("status")

    call(f"{host.url}/lazy", "none")
    host.wait_for_unused("lazy", 2)
    expected = f"stage s replica 1 on node agent-1 {WARNING} GPUs 0, 1"
    assert expected in host.mosectl("status")
    assert expected in host.mosectl("describe", "lazy")
    assert WARNING in host.mosectl("logs", "lazy")

    call(f"{host.url}/lazy", 0)
    host.wait_for_unused("lazy", 1)
    # The new revision has served no request when the command ends.
    assert f"{WARNING} GPU 1" in host.serve("lazy").stderr

    call(f"{host.url}/lazy", "none")
    host.wait_for_unused("lazy", 1)
    replica = host.replica("lazy")
    host.contexts.write_text(f"{replica['gpus'][0]} {replica['pid']}\n")
    host.wait_for_unused("lazy", 0)


def test_deploy_warns_after_the_examples(host, tmp_path):
    host.start_with("ok", tmp_path)
    result = host.serve("eager", "--output=json", worker="gpu_user:WithExample")
    assert WARNING in result.stderr
    assert WARNING in json.loads(result.stdout)["warnings"][-1]


def test_an_engine_is_named_beside_a_neighbor_that_uses_their_gpu(host, tmp_path):
    host.start_with("ok", tmp_path)
    host.serve("busy", gpus=0.5)
    call(f"{host.url}/busy", 0)
    host.serve("engine", gpus=0.5, engine=f"{sys.executable} gpu_recorder.py {{port}}")
    fetch_text(f"{host.url}/engine/a")
    host.wait_for_unused("engine", 1)
    assert host.replica("busy")["unused_gpus"] == []


def test_nothing_is_said_if_the_driver_cannot_tell(host, tmp_path):
    host.start_with("ok ok jetson ok", tmp_path)
    # This process stands for the server of MPS.
    host.contexts.write_text(f"0 {FOREIGN_PID}\n1 {os.getpid()}\n")
    host.serve("all", gpus=4, worker="gpu_user:WithExample")
    assert host.replica("all")["unused_gpus"] == [3]


def test_a_script_logs_the_warning(tmp_path):
    script = """
import mosec
from gpu_user import WithExample
if __name__ == "__main__":
    server = mosec.Server()
    server.append_worker(WithExample, gpus=1, num=2)
    server.run()
"""
    env = gpu_stand_in.install(tmp_path, "ok ok ok") | {"PYTHONPATH": Path(__file__).parent}
    with Service(tmp_path, script, env=env | {"CUDA_VISIBLE_DEVICES": "1,2"}) as service:
        service.wait_until(lambda: all(f"{WARNING} GPU {gpu}" in service.output for gpu in (1, 2)), "both warnings")
