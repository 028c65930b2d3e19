"""Runs Triton's Python backend and perf_analyzer, which `make target/triton-venv/.complete` installs."""

import re
import subprocess
import sys
from collections.abc import Mapping, Sequence
from typing import NamedTuple

from .addresses import free_address
from .client import fetch
from .process import environment
from .sandbox import ROOT, Sandbox
from .waiting import TIMEOUT

INSTALLATION = ROOT / "target/triton-venv"
#: The type and the shape of each tensor, as in `TensorMixin`.
Signature = Mapping[str, tuple[str, Sequence[int]]]


def is_installed() -> bool:
    return (INSTALLATION / ".complete").exists()


class Triton(Sandbox):
    """A repository of models, and after `start` a server with the addresses `http` and `grpc`."""

    def __init__(self) -> None:
        # The backend finds its packages through the PATH.
        variables = {"LD_LIBRARY_PATH": f"{sys.base_prefix}/lib", "PYTHONPATH": None}
        super().__init__(INSTALLATION / "bin", env=variables)
        self.http, self.grpc = free_address(), free_address()

    def add_model(self, name: str, code: str, inputs: Signature, outputs: Signature, max_batch_size: int = 1) -> None:
        """Adds a model with one process. `code` is its `model.py`. Batches do not wait for further requests."""
        batches = max_batch_size > 1
        lines = ['backend: "python"', "instance_group {count: 1, kind: KIND_CPU}"]
        if batches:
            lines += [f"max_batch_size: {max_batch_size}", "dynamic_batching {}"]
        for side, signature in (("input", inputs), ("output", outputs)):
            for tensor, (datatype, shape) in signature.items():
                kind, dims = datatype.replace("BYTES", "STRING"), list(shape[1:] if batches else shape)
                lines.append(f'{side} {{name: "{tensor}", data_type: TYPE_{kind}, dims: {dims}}}')
        model = self.directory / "models" / name
        (model / "1").mkdir(parents=True)
        (model / "1/model.py").write_text(code)
        (model / "config.pbtxt").write_text("\n".join(lines))

    def start(self, *flags: object) -> None:
        server = INSTALLATION / "server"
        flags += ("--model-repository=models", f"--backend-directory={server}/backends", "--allow-metrics=false")
        for protocol, address in (("http", self.http), ("grpc", self.grpc)):
            host, port = address.split(":")
            flags += (f"--{protocol}-address={host}", f"--{protocol}-port={port}")
        self.spawn("triton", server / "bin/tritonserver", *flags, start_new_session=True)
        self.wait_until(lambda: fetch(f"{self.http}/v2/health/ready").status == 200, "Triton", ignore=(OSError,))


class Report(NamedTuple):
    requests: int
    #: Rows per second.
    rate: float
    p99_seconds: float


def perf_analyzer(address: str, model: str, *flags: object) -> Report:
    """Measures one load. No request may fail."""
    libraries = [INSTALLATION / "packages/nvidia/cuda_runtime/lib", *INSTALLATION.glob("debian/usr/lib/*")]
    variables = environment({"LD_LIBRARY_PATH": ":".join(map(str, libraries))}, inherit=False)
    command = [INSTALLATION / "bin/perf_analyzer", "-u", address, "-m", model, *flags]
    # Linux divides the CPU time among sessions, so the client must not share its session with one of the servers.
    done = subprocess.run(
        [*map(str, command)], env=variables, capture_output=True, text=True, timeout=TIMEOUT, start_new_session=True
    )
    found = re.search(r"(?s)Request count: (\d+).*?Throughput: (\S+).*?p99 latency: (\d+)", done.stdout)
    assert done.returncode == 0 and found, f"{done.args} exited with {done.returncode}:\n{done.stdout}{done.stderr}"
    return Report(int(found[1]), float(found[2]), int(found[3]) / 1e6)
