"""Clusters whose agents load `nvml_stand_in.c` as the NVIDIA driver's library. Needs a C compiler."""

import collections
import contextlib
import json
import os
import subprocess
import sys
import threading
import urllib.request
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from cluster import WAIT_TIMEOUT, Cluster, wait_until

import mosec
from examples.conftest import reserved_port

HERE = Path(__file__).parent
CLIENTS = 6
# Limits the load: each client pauses between its requests, and stops after this many.
MAX_REQUESTS = 20_000
PAUSE = 0.01


def uuid(number):
    return f"GPU-{number}abcdef0-1111-2222-3333-444444444444"


@pytest.fixture(scope="module")
def library_dir(tmp_path_factory):
    path = tmp_path_factory.mktemp("driver")
    subprocess.run(["cc", "-shared", "-fPIC", "-o", path / "libnvidia-ml.so.1", HERE / "nvml_stand_in.c"], check=True)
    return path


@pytest.fixture
def host(library_dir, tmp_path, tmp_path_factory, monkeypatch):
    monkeypatch.setenv("HOME", str(tmp_path_factory.mktemp("home")))
    monkeypatch.setenv("LD_LIBRARY_PATH", str(library_dir))
    monkeypatch.setenv("STAND_IN_GPUS", str(tmp_path / "gpus"))
    for name in ("CUDA_VISIBLE_DEVICES", "CUDA_DEVICE_ORDER", "NVIDIA_VISIBLE_DEVICES"):
        monkeypatch.delenv(name, raising=False)
    with reserved_port() as port, Cluster(port) as cluster:
        yield Host(cluster, tmp_path)


class Host:
    """A cluster with one agent, and the files of its driver and workers."""

    def __init__(self, cluster, directory):
        self.cluster = cluster
        self.directory = directory

    def set_gpus(self, states):
        (self.directory / "next").write_text(states)
        (self.directory / "next").replace(self.directory / "gpus")

    def start(self):
        isolation = ["--isolation=auto", f"--data-dir={Path.home()}/data", f"--worker-write={self.directory}"]
        self.cluster.start_agent(1, *isolation)
        self.cluster.start_gateway(1)
        return wait_until(lambda: self.cluster.status()["nodes"], "a node")[0]

    def deploy(self, name, **settings):
        stage = {"name": "s", "env": {"RECORDS": str(self.directory)}, "timeout": f"{WAIT_TIMEOUT}s"} | settings
        if "engine" not in stage:
            stage["worker"] = "gpu_recorder:Model"
        routes = [{"path": f"/{name}", "stages": ["s"]}]
        self.cluster.deploy({"pipeline": name, "source": HERE, "stages": [stage], "routes": routes})

    def records(self, name):
        return (self.directory / name).read_text().splitlines()

    def ready_pids(self):
        """Returns the process of the ready replica on each GPU."""
        replicas = self.cluster.status()["pipelines"][0]["replicas"]
        return {replica["gpus"][0]: replica["pid"] for replica in replicas if replica["state"] == "ready"}

    def metrics(self):
        with urllib.request.urlopen(f"{self.cluster.agent_url(1)}/metrics", timeout=WAIT_TIMEOUT) as response:
            lines = response.read().decode().splitlines()
        return {line.removeprefix("mosec_agent_gpu_") for line in lines if line.startswith("mosec_agent_gpu_")}

    def call(self, number):
        url = f"{self.cluster.urls[0]}/model"
        with urllib.request.urlopen(url, str(number).encode(), timeout=WAIT_TIMEOUT) as response:
            return json.load(response)

    @contextlib.contextmanager
    def load(self):
        """Sends requests with distinct numbers, which must all succeed. Yields the GPUs that have responded."""
        wait_until(lambda: self.call(-1), "the route")
        stop, responders = threading.Event(), set()

        def send(client):
            for number in range(client * MAX_REQUESTS, (client + 1) * MAX_REQUESTS):
                responders.add(self.call(number))
                if stop.wait(PAUSE):
                    return

        with ThreadPoolExecutor(CLIENTS) as pool:
            results = pool.map(send, range(CLIENTS))
            try:
                yield responders
            finally:
                stop.set()
            list(results)

    def lose_during_a_call(self, number, states):
        (self.directory / f"hang-{uuid(number)}").touch()
        wait_until(lambda: self.records("hanging"), "a call that hangs on the GPU")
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


def test_an_agent_with_two_of_four_gpus_never_names_another(host, monkeypatch):
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "2,3")
    host.set_gpus("ok ok ok ok")
    assert host.start()["gpu_numbers"] == [2, 3]
    host.deploy("model", gpus=1, replicas=2)
    with host.load():
        host.lose_during_a_call(2, "ok ok lost ok")
        unplaced = wait_until(lambda: host.cluster.status()["pipelines"][0]["unplaced"], "a replica without a GPU")
        assert "has 0 of 1 GPUs free" in unplaced[0]
    host.set_gpus("ok ok ok ok")
    wait_until(lambda: set(host.ready_pids()) == {2, 3}, "a replica on the GPU that works again")
    assert sorted(host.records("starts")) == [uuid(2), uuid(2), uuid(3)]
    assert {line.split('"')[1] for line in host.metrics()} == {"2", "3"}


def test_each_kind_of_stage_sees_its_own_gpus(host, monkeypatch, capfd):
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "2,3")
    host.set_gpus("ok ok ok ok")
    host.start()
    host.deploy("engine", gpus=1, engine=f"{sys.executable} gpu_recorder.py {{port}}")
    host.deploy("none", gpus=0)
    assert "does not set `gpus`" not in capfd.readouterr().err
    host.deploy("unset")
    assert host.records("starts") == ["2 by PCI_BUS_ID", "", "2,3"]
    warning = "warning: stage s of unset does not set `gpus`"
    assert warning in capfd.readouterr().err
    assert warning in host.cluster.mosectl("status")
    manifest = {"pipeline": "unset", "source": str(HERE), "stages": [{"name": "s", "worker": "gpu_recorder:Model"}]}
    (host.directory / "plan.yaml").write_text(json.dumps(manifest))
    host.cluster.mosectl("plan", "-f", host.directory / "plan.yaml")
    assert warning in capfd.readouterr().err


def test_a_node_offers_the_gpus_that_work(host):
    host.set_gpus("forbidden lost ok mig unified prohibited reset")
    node = host.start()
    assert (node["gpu_numbers"], node["gpus"]) == ([2, 4], ["Stand-in 80GB", "Unified stand-in"])
    described = json.loads(host.cluster.mosectl("describe", "node", "agent-1", "--output", "json"))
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


def test_a_driver_that_is_not_loaded_is_logged(host, capfd):
    assert host.start()["gpus"] == []
    assert "cannot use the NVIDIA driver" in "".join(capfd.readouterr())


def test_a_script_hides_the_gpus_only_with_an_explicit_zero():
    class Model(mosec.Worker):
        def forward(self, data):
            return data

    assert mosec.Runtime(Model).env is None
    assert mosec.Runtime(Model, num=2, gpus=0).env == [{"CUDA_VISIBLE_DEVICES": ""}] * 2
    assert mosec.Runtime(Model, gpus="0", env={"CUDA_VISIBLE_DEVICES": "1"}).env == [{"CUDA_VISIBLE_DEVICES": "1"}]


def test_isolating_agent_creates_missing_device_files(host, tmp_path, monkeypatch):
    (tmp_path / "nvidia-modprobe").write_text(f'#!/bin/sh\necho "$@" >{tmp_path}/modprobe\n')
    (tmp_path / "nvidia-modprobe").chmod(0o755)
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")
    host.set_gpus("ok")
    is_needed = host.start()["labels"]["isolation"] == "on" and not Path("/dev/nvidia-uvm").exists()
    assert (tmp_path / "modprobe").exists() == is_needed
