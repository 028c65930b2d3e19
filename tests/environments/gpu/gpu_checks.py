"""The checks of `make test-gpu`. Each starts its own cluster, and raises an error if it fails."""

import json
import re
import shlex
import shutil
from typing import Any

from gpu_machine import BALLAST, MIB, GpuCluster, Machine, NotRun, installed_version
from kit import WaitTimeout, wait_until
from kit.onnx_file import write_onnx

DOUBLE = {"name": "double", "worker": "model:Double", "max_batch_size": 8, "gpus": 1}


def detection(machine: Machine) -> None:
    """The agent reports the GPUs as `nvidia-smi` does."""
    gpus = machine.gpus
    with machine.cluster() as cluster:
        node = cluster.json("describe", "node", "agent-1")
        machine.expect("detected GPUs", node["node"]["gpus"], [gpu.model for gpu in gpus])
        sizes = [(size / MIB, gpu.memory_mib) for size, gpu in zip(node["gpu_memory"], gpus, strict=True)]
        sizes = [(found, expected) for found, expected in sizes if expected is not None]
        are_equal = all(abs(found - expected) <= 1 for found, expected in sizes)
        machine.require("MiB by the agent and by nvidia-smi", sizes, are_equal, "equal sizes")
        wait_until(lambda: len(cluster.gpu_metric("lost")) == len(gpus), "each GPU has metrics")
        for name, counts, low, high in [
            ("memory_bytes", [len(sizes)], 1, 1 << 50),
            ("utilization_ratio", range(len(sizes), len(gpus) + 1), 0, 1),
            ("temperature_celsius", range(len(sizes), len(gpus) + 1), 1, 120),
            ("power_watts", [sum(gpu.has_power for gpu in gpus)], 1, 3000),
        ]:
            values = cluster.gpu_metric(name)
            is_plausible = len(values) in counts and all(low <= value <= high for value in values)
            machine.require(name, values, is_plausible, f"a value from {low} to {high} for each GPU that has one")


def pytorch(machine: Machine) -> None:
    """A model runs on each GPU, and its memory appears in the metrics until it is deleted."""
    _need_package("torch")
    # One stage for each GPU, so that requests can select the replica.
    names = [f"double-{number}" for number in range(len(machine.gpus))]
    with machine.cluster() as cluster:
        idle = _used_memory(machine, cluster)
        cluster.serve([DOUBLE | {"name": name} for name in names])
        variables = [_double(machine, cluster, name)["variable"] for name in names]
        expected = [gpu.uuid if gpu.uuid.startswith("GPU-") else str(at) for at, gpu in enumerate(machine.gpus)]
        machine.expect("CUDA_VISIBLE_DEVICES", sorted(variables), sorted(expected))
        _expect_no_warnings(machine, cluster)
        _check_memory(machine, cluster, idle, len(idle))


def unused_gpu(machine: Machine) -> None:
    """A replica that reserves a GPU and computes on the CPU is named in the status."""
    with machine.cluster() as cluster:
        cluster.serve([{"name": "idle", "worker": "plain_model:OnCpu", "gpus": 1}])
        cluster.post_all("/idle", [1])
        try:
            wait_until(lambda: cluster.revision()["replicas"][0]["unused_gpus"], "the warning", timeout=15)
        except WaitTimeout:
            if machine.has_host_pids and machine.gpus[0].uuid.startswith("GPU-"):
                raise
            raise NotRun("the driver cannot tell here, so the agent is silent") from None
        machine.note("the status names the unused GPU", cluster.revision()["replicas"][0]["unused_gpus"])


def two_gpus(machine: Machine) -> None:
    _need_package("torch")
    if len(machine.gpus) < 2:
        raise NotRun("needs two GPUs")
    with machine.cluster() as cluster:
        idle = _used_memory(machine, cluster)
        cluster.serve([DOUBLE | {"gpus": 2}])
        _double(machine, cluster, devices=2)
        _expect_no_warnings(machine, cluster)
        _check_memory(machine, cluster, idle, 2)


def preload(machine: Machine) -> None:
    """Forks of one template use CUDA, on different GPUs if there are several."""
    _need_package("torch")
    with machine.cluster() as cluster:
        cluster.serve([DOUBLE | {"preload": True, "replicas": 2, "gpus": 1 if len(machine.gpus) > 1 else 0.5}])
        _double(machine, cluster)
        forks = cluster.mosectl("logs", "gpu").count("a fork of the template")
        machine.require("forks", forks, forks == 2, f"2, with the templates {cluster.revision().get('templates')}")
        _expect_no_warnings(machine, cluster)


def isolation(machine: Machine) -> None:
    _need_package("torch")
    with machine.cluster(isolation="auto") as cluster:
        if cluster.status()["nodes"][0]["labels"]["isolation"] != "on":
            raise NotRun("this kernel cannot isolate pipelines")
        cluster.serve([DOUBLE])
        _double(machine, cluster)
        _expect_no_warnings(machine, cluster)


def onnx(machine: Machine) -> None:
    """The built-in worker runs on CUDA, with the installed package or with the libraries that pip installs."""
    settings: dict[str, Any] = {}
    if machine.is_stand_in:
        _need_package("onnxruntime")
    elif not installed_version("onnxruntime-gpu"):
        _need_network(machine)
        settings["requirements"] = ["onnxruntime-gpu[cuda,cudnn]"]
    source = machine.directory / "onnx"
    source.mkdir()
    write_onnx(source / "model.onnx")
    stage = {"name": "negate", "worker": "mosec.workers:Onnx", "args": {"file": "model.onnx"}}
    route = {"path": "/v2/models/negate", "protocol": "open_inference"}
    with machine.cluster() as cluster:
        cluster.serve([stage | {"gpus": 1, "max_batch_size": 8}], source=source, routes=[route], **settings)
        inputs = [{"name": "x", "datatype": "FP32", "shape": [1, 2], "data": [number, 1]} for number in range(8)]
        responses = cluster.post_all("/v2/models/negate/infer", [{"inputs": [tensor]} for tensor in inputs])
        results = [json.loads(text)["outputs"][0]["data"][0] for text in responses]
        machine.expect("results", results, [-number for number in range(8)])
        if machine.is_stand_in:
            (warning,) = cluster.revision()["replicas"][0]["warnings"]
            machine.require("warning", warning[:25], "on the CPU" in warning, "one about the CPU")
        else:
            _expect_no_warnings(machine, cluster)


def conda(machine: Machine) -> None:
    """The solver selects builds that the driver can run. With the stand-in, only `cuda-version` is installed."""
    _need_network(machine)
    if not shutil.which("micromamba"):
        raise NotRun("needs micromamba on the PATH")
    stages = [{"name": "version", "worker": "plain_model:CudaVersion", "gpus": 0}]
    packages = ["cuda-version"]
    if not machine.is_stand_in:
        stages.append(DOUBLE)
        packages.append("pytorch-gpu")
    with machine.cluster() as cluster:
        cluster.serve(stages, conda=packages)
        version = json.loads(cluster.post_all("/version", [1])[0])
        major = machine.cuda_version.partition(".")[0]
        is_supported = not major.isdecimal() or int(version.partition(".")[0]) <= int(major)
        machine.require("cuda-version", version, is_supported, f"at most {major}.x, which the driver supports")
        if not machine.is_stand_in:
            _double(machine, cluster)
            _expect_no_warnings(machine, cluster)


def vllm(machine: Machine) -> None:
    _need_package("vllm")
    if machine.is_stand_in:
        raise NotRun("needs a real GPU")
    from counting_model import CountingModel, continuation  # needs packages that vLLM installs

    model = machine.directory / "counting"
    model.mkdir()
    CountingModel().write_hugging_face(model)
    command = f"python -m vllm.entrypoints.cli.main serve {shlex.quote(str(model))} --uds {{socket}}"
    command += " --enforce-eager --gpu-memory-utilization 0.3"
    env = {"VLLM_NO_USAGE_STATS": 1, "HF_HUB_OFFLINE": 1}
    with machine.cluster() as cluster:
        idle = _used_memory(machine, cluster)
        cluster.serve([{"name": "v1", "engine": command, "gpus": 1, "env": env}])
        numbers, tokens = range(1, 17), 100
        requests = [{"prompt": f"after {number}", "max_tokens": tokens, "stream": True} for number in numbers]
        exact = 0
        for number, events in zip(numbers, cluster.post_all("/v1/completions", requests), strict=True):
            chunks = map(json.loads, re.findall(r"^data: ({.*)", events, re.MULTILINE))
            exact += "".join(chunk["choices"][0]["text"] for chunk in chunks) == continuation(number, tokens)
        machine.expect("exact streams", exact, len(numbers))
        _expect_no_warnings(machine, cluster)
        _check_memory(machine, cluster, idle, 1)


def _double(machine: Machine, cluster: GpuCluster, name: str = "double", devices: int = 1) -> Any:
    """Checks the results of a stage with `model:Double`, and returns one of its responses."""
    responses = [json.loads(text) for text in cluster.post_all(f"/{name}", list(range(8)))]
    expected = [number * 2**devices for number in range(8)]
    machine.expect(f"results of {name}", [response["result"] for response in responses], expected)
    machine.expect(f"GPUs that {name} uses", responses[0]["devices"], devices)
    return responses[0]


def _expect_no_warnings(machine: Machine, cluster: GpuCluster) -> None:
    """The models have examples or warn at their start, so the status already has the warnings."""
    replicas = cluster.revision()["replicas"]
    found = [item for replica in replicas for item in replica["warnings"] + replica["unused_gpus"]]
    machine.expect("warnings and unused GPUs", found, [])


def _used_memory(machine: Machine, cluster: GpuCluster) -> list[float]:
    """Returns the bytes in use on each GPU that has its own memory."""
    count = sum(gpu.memory_mib is not None for gpu in machine.gpus)
    wait_until(lambda: len(cluster.gpu_metric("memory_used_bytes")) == count, "each GPU has metrics")
    return cluster.gpu_metric("memory_used_bytes")


def _check_memory(machine: Machine, cluster: GpuCluster, idle: list[float], count: int) -> None:
    """Expects the models on `count` GPUs, and deletes the pipeline."""
    if machine.is_stand_in or len(idle) < len(machine.gpus):
        return

    def added() -> list[float]:
        return [now - before for now, before in zip(cluster.gpu_metric("memory_used_bytes"), idle, strict=True)]

    wait_until(lambda: sum(size >= BALLAST for size in added()) == count, f"the metrics show {count} models")
    used = [round(size / MIB) for size in added()]
    cluster.mosectl("delete", "gpu")
    wait_until(lambda: max(added()) < BALLAST / 8, "the GPU memory is released")
    machine.note("MiB used, and released after `mosectl delete`", used)


def _need_package(name: str) -> None:
    if not installed_version(name):
        raise NotRun(f"needs {name} in the interpreter that PYTHON names")


def _need_network(machine: Machine) -> None:
    if machine.is_offline:
        raise NotRun("needs to download packages")
