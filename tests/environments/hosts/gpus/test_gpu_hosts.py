"""Clusters whose agents load `nvml_stand_in.c` as the NVIDIA driver's library. Needs a C compiler."""

import collections
import contextlib
import itertools
import json
import os
import subprocess
import sys
from pathlib import Path

import pytest
from kit import TIMEOUT, Cluster, Load, call, fetch_text, wait_until

import mosec

HERE = Path(__file__).parent
CLIENTS = 6


def uuid(number):
    return f"GPU-{number}abcdef0-1111-2222-3333-444444444444"


@pytest.fixture(scope="module")
def library_dir(tmp_path_factory):
    path = tmp_path_factory.mktemp("driver")
    subprocess.run(["cc", "-shared", "-fPIC", "-o", path / "libnvidia-ml.so.1", HERE / "nvml_stand_in.c"], check=True)
    return path


@pytest.fixture
def host(library_dir, tmp_path, tmp_path_factory):
    env = {"HOME": tmp_path_factory.mktemp("home"), "LD_LIBRARY_PATH": library_dir, "STAND_IN_GPUS": tmp_path / "gpus"}
    with Cluster(env=env, inherit=False) as cluster:
        yield Host(cluster, tmp_path)


class Host:
    """A cluster with one agent, and the files of its driver and workers."""

    def __init__(self, cluster, directory):
        self.cluster = cluster
        self.directory = directory

    def set_gpus(self, states):
        (self.directory / "next").write_text(states)
        (self.directory / "next").replace(self.directory / "gpus")

    def start(self, **env):
        flags = ["--isolation=auto", f"--data-dir={self.cluster.env['HOME']}/data", f"--worker-write={self.directory}"]
        self.cluster.start_member()
        self.cluster.start_agent(1, *flags, env=env)
        self.cluster.start_gateway()
        self.cluster.wait_until_ready()
        return wait_until(lambda: self.cluster.status()["nodes"], "a node")[0]

    def deploy(self, name, **settings):
        """Returns the progress and the warnings of the command."""
        stage = {"name": "s", "env": {"RECORDS": str(self.directory)}, "timeout": f"{TIMEOUT}s"} | settings
        if "engine" not in stage:
            stage["worker"] = "gpu_recorder:Model"
        routes = [{"path": f"/{name}", "stages": ["s"]}]
        manifest = {"pipeline": name, "source": str(HERE), "stages": [stage], "routes": routes}
        (self.directory / "pipeline.yaml").write_text(json.dumps(manifest))
        return self.cluster.run_mosectl("deploy", self.directory / "pipeline.yaml").stderr

    def records(self, name):
        return (self.directory / name).read_text().splitlines()

    def ready_pids(self):
        """Returns the process of the ready replica on each GPU."""
        replicas = self.cluster.status()["pipelines"][0]["replicas"]
        return {replica["gpus"][0]: replica["pid"] for replica in replicas if replica["state"] == "ready"}

    def metrics(self):
        lines = fetch_text(f"{self.cluster.agent_url()}/metrics").splitlines()
        return {line.removeprefix("mosec_agent_gpu_") for line in lines if line.startswith("mosec_agent_gpu_")}

    @contextlib.contextmanager
    def load(self):
        """Sends requests with distinct numbers, which must all succeed. Yields the GPUs that have responded."""
        url, numbers, responders = f"{self.cluster.url}/model", itertools.count(), set()
        wait_until(lambda: call(url, -1), "the route", ignore=(AssertionError,))
        with Load(*[lambda: responders.add(call(url, next(numbers)))] * CLIENTS):
            yield responders

    def lose_during_a_call(self, number, states):
        (self.directory / f"hang-{uuid(number)}").touch()
        wait_until(lambda: self.records("hanging"), "a call that hangs on the GPU", ignore=(FileNotFoundError,))
        self.set_gpus(states)


@pytest.mark.parametrize(("state", "reason"), [("lost", "it has fallen off the bus"), ("removed", "the driver no")])
def test_a_lost_gpu_only_affects_its_replica_which_moves(host, state, reason):
    host.set_gpus("ok ok ok ok")
    host.start()
    host.deploy("model", gpus=1, replicas=3)
    before = host.ready_pids()
    assert set(before) == {0, 1, 2}
    with host.load() as responders:
        host.lose_during_a_call(1, f"ok {state} ok ok")
        wait_until(lambda: uuid(3) in responders, "a response from the spare GPU")

    runs = collections.defaultdict(list)
    for number, devices in map(str.split, host.records("calls")):
        runs[number].append(devices)
    repeated = {number: gpus[:-1] for number, gpus in runs.items() if len(gpus) > 1 and number != "-1"}
    assert repeated == {host.records("hanging")[0]: [uuid(1)]}
    wait_until(lambda: set(host.ready_pids()) == {0, 2, 3}, "three ready replicas")
    after = host.ready_pids()
    assert (after[0], after[2]) == (before[0], before[2])
    assert sorted(host.records("starts")) == [uuid(number) for number in range(4)]
    wait_until(lambda: not Path(f"/proc/{before[1]}").exists(), "the end of the process on the lost GPU")
    assert f"GPU 1 of node agent-1 is unusable: {reason}" in host.cluster.mosectl("status")
    assert {'lost{gpu="1"} 1', 'lost{gpu="2"} 0', 'power_watts{gpu="3"} 120.5'} <= host.metrics()


def test_an_agent_with_two_of_four_gpus_never_names_another(host):
    host.set_gpus("ok ok ok ok")
    assert host.start(CUDA_VISIBLE_DEVICES="2,3")["gpu_numbers"] == [2, 3]
    host.deploy("model", gpus=1, replicas=2)
    with host.load():
        host.lose_during_a_call(2, "ok ok lost ok")
        unplaced = wait_until(lambda: host.cluster.status()["pipelines"][0]["unplaced"], "a replica without a GPU")
        assert "has 0 of 1 GPUs free" in unplaced[0]
    host.set_gpus("ok ok ok ok")
    wait_until(lambda: set(host.ready_pids()) == {2, 3}, "a replica on the GPU that works again")
    assert sorted(host.records("starts")) == [uuid(2), uuid(2), uuid(3)]
    assert {line.split('"')[1] for line in host.metrics()} == {"2", "3"}


def test_each_kind_of_stage_sees_its_own_gpus(host):
    host.set_gpus("ok ok ok ok")
    host.start(CUDA_VISIBLE_DEVICES="2,3")
    output = host.deploy("engine", gpus=1, engine=f"{sys.executable} gpu_recorder.py {{port}}")
    assert "does not set `gpus`" not in output + host.deploy("none", gpus=0)
    warning = "warning: stage s of unset does not set `gpus`"
    assert warning in host.deploy("unset")
    assert host.records("starts") == ["2 by PCI_BUS_ID", "", "2,3"]
    assert warning in host.cluster.mosectl("status")
    manifest = {"pipeline": "unset", "source": str(HERE), "stages": [{"name": "s", "worker": "gpu_recorder:Model"}]}
    (host.directory / "plan.yaml").write_text(json.dumps(manifest))
    assert warning in host.cluster.run_mosectl("plan", "-f", host.directory / "plan.yaml").stderr


def test_a_node_offers_the_gpus_that_work(host):
    host.set_gpus("forbidden lost ok mig unified prohibited reset")
    node = host.start()
    assert (node["gpu_numbers"], node["gpus"]) == ([2, 4], ["Stand-in 80GB", "Unified stand-in"])
    described = host.cluster.json("describe", "node", "agent-1")
    assert described["gpu_memory"] == [81559 << 20, node["memory"]]
    expected = {
        'utilization_ratio{gpu="2"} 0.75',
        f'memory_bytes{{gpu="2"}} {81559 << 20}',
        f'memory_used_bytes{{gpu="2"}} {2048 << 20}',
        'temperature_celsius{gpu="4"} 55',
        'lost{gpu="1"} 1',
        'lost{gpu="3"} 0',
        'lost{gpu="6"} 1',
    }
    wait_until(lambda: expected <= host.metrics(), "the metrics of all GPUs")
    unusable = wait_until(lambda: host.cluster.status()["nodes"][0]["unusable_gpus"], "the reasons")
    assert {gpu["number"]: gpu["reason"].split(":")[0] for gpu in unusable} == {
        1: "it has fallen off the bus",
        3: "it is in MIG mode",
        5: "its compute mode is Prohibited",
        6: "it needs a reset",
    }


def test_a_driver_that_is_not_loaded_is_logged(host):
    assert host.start()["gpus"] == []
    assert "cannot use the NVIDIA driver" in host.cluster.daemons["agent-1"].output


def test_a_script_hides_the_gpus_only_with_an_explicit_zero():
    class Model(mosec.Worker):
        def forward(self, data):
            return data

    assert mosec.Runtime(Model).env is None
    assert mosec.Runtime(Model, num=2, gpus=0).env == [{"CUDA_VISIBLE_DEVICES": ""}] * 2
    assert mosec.Runtime(Model, gpus="0", env={"CUDA_VISIBLE_DEVICES": "1"}).env == [{"CUDA_VISIBLE_DEVICES": "1"}]


def test_isolating_agent_creates_missing_device_files(host, tmp_path):
    (tmp_path / "nvidia-modprobe").write_text(f'#!/bin/sh\necho "$@" >{tmp_path}/modprobe\n')
    (tmp_path / "nvidia-modprobe").chmod(0o755)
    host.cluster.env["PATH"] = f"{tmp_path}:{os.environ['PATH']}"
    host.set_gpus("ok")
    is_needed = host.start()["labels"]["isolation"] == "on" and not Path("/dev/nvidia-uvm").exists()
    assert (tmp_path / "modprobe").exists() == is_needed


def test_each_offered_device_has_a_name_that_cuda_accepts(host):
    host.set_gpus("npu ok jetson")
    node = host.start()
    assert (node["gpu_numbers"], node["unusable_gpus"]) == ([1, 2], [])
    host.deploy("model", gpus=1, replicas=2)
    # CUDA does not count the NPU.
    assert sorted(host.records("starts")) == ["1", uuid(1)]
