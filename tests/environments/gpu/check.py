"""Deploys a PyTorch model and vLLM on the GPUs of this machine, and prints a report. `make test-gpu` runs this script.

It does not use pytest, because machines without a network may have only PyTorch. The GPUs must be idle.
"""

import csv
import importlib.metadata
import importlib.util
import json
import re
import shlex
import subprocess
import sys
import tempfile
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any, NamedTuple

from kit import Cluster, fetch_text, wait_until

HERE = Path(__file__).resolve().parent
MIB = 1 << 20
# GPU memory that each replica of the PyTorch model fills.
BALLAST = 512 * MIB


class Gpu(NamedTuple):
    uuid: str
    model: str
    memory_mib: int
    # Some GPUs do not report their power draw.
    has_power: bool


def main() -> None:
    gpus = list_gpus()
    if importlib.util.find_spec("torch") is None:
        sys.exit("PyTorch is not installed: set PYTHON to an interpreter that has it")
    with Cluster() as cluster:
        cluster.start()
        check_detection(cluster, gpus)
        check_pytorch(cluster, gpus)
        if importlib.util.find_spec("vllm"):
            check_vllm(cluster)
        else:
            print("- vLLM: not run, because it is not installed")


def list_gpus() -> list[Gpu]:
    command = ["nvidia-smi", "--query-gpu=uuid,name,memory.total,power.draw", "--format=csv,noheader,nounits"]
    try:
        rows = csv.reader(subprocess.check_output(command, text=True).splitlines(), skipinitialspace=True)
    except (OSError, subprocess.CalledProcessError) as error:
        sys.exit(f"cannot list GPUs: {error}: run this test on a machine with an NVIDIA GPU and its driver")
    gpus = [Gpu(uuid, model, int(memory), power[0].isdigit()) for uuid, model, memory, power in rows]
    return gpus or sys.exit("nvidia-smi lists no GPU: run this test on a machine with an NVIDIA GPU")


def check_detection(cluster: Cluster, gpus: list[Gpu]) -> None:
    wait_until(lambda: cluster.status()["nodes"], "the agent has joined")
    node = cluster.json("describe", "node", "agent-1")
    expect("detected GPUs", node["node"]["gpus"], [gpu.model for gpu in gpus])
    differences = [size / MIB - gpu.memory_mib for size, gpu in zip(node["gpu_memory"], gpus, strict=True)]
    require("detected memory in bytes", node["gpu_memory"], all(abs(mib) <= 1 for mib in differences), gpus)
    wait_until(lambda: len(read_metric(cluster, "memory_bytes")) == len(gpus), "each GPU has metrics")
    expect("metric memory_bytes", read_metric(cluster, "memory_bytes"), node["gpu_memory"])
    for name, count, low, high in [
        ("utilization_ratio", len(gpus), 0, 1),
        ("temperature_celsius", len(gpus), 1, 120),
        ("power_watts", sum(gpu.has_power for gpu in gpus), 1, 3000),
    ]:
        values = read_metric(cluster, name)
        is_plausible = len(values) == count and all(low <= value <= high for value in values)
        require(f"metric {name}", values, is_plausible, f"{count} values from {low} to {high}")


def check_pytorch(cluster: Cluster, gpus: list[Gpu]) -> None:
    print(f"- PyTorch: {importlib.metadata.version('torch')}")
    idle = read_metric(cluster, "memory_used_bytes")
    # One stage for each GPU, so that requests can select the replica.
    names = [f"double-{number}" for number in range(len(gpus))]
    stage = {"worker": "model:Double", "max_batch_size": 8, "timeout": "1m", "env": {"BALLAST_BYTES": BALLAST}}
    routes = [{"path": f"/{name}", "stages": [name]} for name in names]
    deploy(cluster, stages=[stage | {"name": name, "gpus": 1} for name in names], routes=routes)
    variables = []
    for name in names:
        responses = [json.loads(text) for text in post_all(cluster, f"/{name}", list(range(8)))]
        expect(f"results of {name}", [response["result"] for response in responses], list(range(0, 16, 2)))
        expect(f"GPUs that {name} sees", responses[0]["devices"], 1)
        variables.append(responses[0]["variable"])
    expect("CUDA_VISIBLE_DEVICES", sorted(variables), sorted(gpu.uuid for gpu in gpus))
    wait_until(lambda: min(added_memory(cluster, idle)) >= BALLAST, "the metrics show the model on each GPU")
    delete(cluster, idle)


def check_vllm(cluster: Cluster) -> None:
    from counting_model import CountingModel, continuation  # needs packages that vLLM installs

    print(f"- vLLM: {importlib.metadata.version('vllm')}")
    idle = read_metric(cluster, "memory_used_bytes")
    with tempfile.TemporaryDirectory() as model:
        CountingModel().write_hugging_face(Path(model))
        command = f"python -m vllm.entrypoints.cli.main serve {shlex.quote(model)} --uds {{socket}}"
        command += " --enforce-eager --gpu-memory-utilization 0.3"
        env = {"VLLM_NO_USAGE_STATS": 1, "HF_HUB_OFFLINE": 1}
        deploy(cluster, stages=[{"name": "vllm", "engine": command, "gpus": 1, "env": env}])
        numbers, tokens = range(1, 17), 100
        requests = [{"prompt": f"after {number}", "max_tokens": tokens, "stream": True} for number in numbers]
        exact = 0
        for number, events in zip(numbers, post_all(cluster, "/v1/completions", requests), strict=True):
            chunks = map(json.loads, re.findall(r"^data: ({.*)", events, re.MULTILINE))
            exact += "".join(chunk["choices"][0]["text"] for chunk in chunks) == continuation(number, tokens)
        expect("exact streams", exact, len(numbers))
        wait_until(lambda: max(added_memory(cluster, idle)) >= BALLAST, "the metrics show the memory of vLLM")
        expect("GPUs that vLLM uses", sum(size >= BALLAST for size in added_memory(cluster, idle)), 1)
        delete(cluster, idle)


def deploy(cluster: Cluster, **settings: Any) -> None:
    cluster.deploy({"pipeline": "gpu", "source": HERE, "timeout": "2m", **settings}, "--timeout=15m", timeout=None)


def delete(cluster: Cluster, idle: list[float]) -> None:
    used = [round(size / MIB) for size in added_memory(cluster, idle)]
    cluster.mosectl("delete", "gpu")
    wait_until(lambda: max(added_memory(cluster, idle)) < BALLAST / 8, "the GPU memory is released")
    print(f"- MiB used on each GPU, and released after `mosectl delete`: {used}")


def post_all(cluster: Cluster, path: str, values: list[Any]) -> list[str]:
    """Sends a request for each value, all at the same time."""

    def post(value: Any) -> str:
        return fetch_text(cluster.url + path, json.dumps(value).encode(), {"content-type": "application/json"})

    wait_until(lambda: post(values[0]), f"the gateway serves {path}", ignore=(AssertionError,))
    with ThreadPoolExecutor(len(values)) as threads:
        return list(threads.map(post, values))


def added_memory(cluster: Cluster, idle: list[float]) -> list[float]:
    return [now - before for now, before in zip(read_metric(cluster, "memory_used_bytes"), idle, strict=True)]


def read_metric(cluster: Cluster, name: str) -> list[float]:
    """Returns the values of a GPU metric in the order of the GPUs."""
    samples = re.findall(rf'mosec_agent_gpu_{name}{{gpu="(\d+)"}} (\S+)', fetch_text(f"{cluster.agent_url()}/metrics"))
    return [float(value) for _, value in sorted(samples, key=lambda sample: int(sample[0]))]


def expect(subject: str, found: object, expected: object) -> None:
    require(subject, found, found == expected, expected)


def require(subject: str, found: object, is_correct: bool, expected: object) -> None:
    if not is_correct:
        sys.exit(f"{subject}: found {found}, expected {expected}")
    print(f"- {subject}: {found}")


if __name__ == "__main__":
    main()
