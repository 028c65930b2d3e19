"""Measures tensor routes with perf_analyzer: an echo beside Triton's Python backend, or MiniLM beside ONNX Runtime."""

import argparse
import contextlib
import importlib
import resource
import statistics
import tempfile
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import onnxruntime
import psutil
from figures import log, ratio, spread, table
from huggingface_hub import hf_hub_download
from kit import Cluster, Service
from kit.triton import Triton, perf_analyzer
from link_floor import encryption_seconds, kernel_seconds
from report import wheel
from tritonclient.utils import np_to_triton_dtype

SCRIPT = Path(__file__).resolve().parent / "service/server.py"
PROTOCOLS = {"http": "HTTP", "grpc": "gRPC"}
# The number of FP32 values in a request, and of clients.
LOADS = {"64 bytes": (16, 16), "600 kB": (150_000, 4)}
MODEL_BATCH_SIZE, TOKENS = 8, 32
PROCESSES = ("server", "agent", "worker")
# This model does less than ours, because it does not join the requests of a batch into one array.
TRITON_ECHO = """
import triton_python_backend_utils as backend

class TritonPythonModel:
    def execute(self, requests):
        return [backend.InferenceResponse([backend.Tensor("y", each.inputs()[0].as_numpy())]) for each in requests]
"""
#: The figures of one run: `rate`, `p99` in milliseconds, and the CPU microseconds per request of each process.
Sample = dict[str, float]


class Target(NamedTuple):
    #: By protocol.
    addresses: Mapping[str, str]
    #: The server, and the agent of a cluster. Their children count as the worker.
    pids: Mapping[str, int]

    def cpu_seconds(self) -> dict[str, float]:
        seconds = {"worker": 0.0, "client": sum(resource.getrusage(resource.RUSAGE_CHILDREN)[:2])}
        for name, pid in self.pids.items():
            process = psutil.Process(pid)
            seconds[name] = sum(process.cpu_times()[:2])
            seconds["worker"] += sum(sum(child.cpu_times()[:2]) for child in process.children(recursive=True))
        return seconds

    def check(self, protocol: str, arrays: Mapping[str, Any], output: str, expected: Any) -> None:
        """Checks a result, which perf_analyzer does not."""
        api = importlib.import_module(f"tritonclient.{protocol}")
        inputs = [
            api.InferInput(name, array.shape, np_to_triton_dtype(array.dtype)).set_data_from_numpy(array)
            for name, array in arrays.items()
        ]
        with api.InferenceServerClient(self.addresses[protocol]) as client:
            np.testing.assert_allclose(client.infer("bench", inputs).as_numpy(output), expected, atol=1e-4)

    def measure(self, protocol: str, flags: Sequence[object], seconds: float) -> Sample:
        # It ends after three stable windows, each 1.2 times as long as the interval. The rounds replace this check.
        windows = ("--measurement-interval", round(seconds * 1000 / 3.6), "--stability-percentage", 9999)
        before = self.cpu_seconds()
        report = perf_analyzer(self.addresses[protocol], "bench", "-i", protocol, *windows, *flags)
        costs = {name: (used - before[name]) * 1e6 / report.requests for name, used in self.cpu_seconds().items()}
        return {"rate": report.rate, "p99": report.p99_seconds * 1000, **costs}


@contextlib.contextmanager
def serve(venvs: Sequence[Path], **env: object) -> Iterator[dict[str, Target]]:
    with contextlib.ExitStack() as running:
        yield {
            f"{name}, {venv}" if len(venvs) > 1 else name: target
            for venv in venvs
            for name, target in running.enter_context(serve_build(venv.absolute(), **env)).items()
        }


@contextlib.contextmanager
def serve_build(venv: Path, **env: object) -> Iterator[dict[str, Target]]:
    """Runs the wheel in `venv` as a script and as a cluster."""
    with tempfile.TemporaryDirectory() as directory:
        programs = wheel.combine(venv, Path(directory, "venv"), "target/tensors-venv") / "bin"
        with (
            Service(Path(directory), SCRIPT, env=env, python=programs / "python") as script,
            Cluster(programs=programs) as cluster,
        ):
            cluster.start()
            cluster.deploy(SCRIPT, env=env)
            pids = {"server": cluster.daemons["gateway-1"].pid, "agent": cluster.daemons["agent-1"].pid}
            yield {
                "embedded": Target(dict.fromkeys(PROTOCOLS, f"127.0.0.1:{script.port}"), {"server": script.pid}),
                "cluster": Target(dict.fromkeys(PROTOCOLS, cluster.addresses["gateway-1"]), pids),
            }


def compare(load: str, runs: Mapping[str, Callable[[float], Sample]], options: argparse.Namespace) -> None:
    """Prints a table. Each round begins with another run, and ratios refer to the first of `runs`."""
    names = list(runs)
    samples: dict[str, list[Sample]] = {name: [] for name in names}
    for run in runs.values():
        run(1)  # warm-up
    for number in range(options.rounds):
        first = number % len(names)
        for name in names[first:] + names[:first]:
            samples[name].append(runs[name](options.seconds))
            log(load, name, samples[name][-1])
    rates, rows = {name: [each["rate"] for each in rounds] for name, rounds in samples.items()}, []
    for name, rounds in samples.items():
        p99 = f"{statistics.median(each['p99'] for each in rounds):.1f}" if "p99" in rounds[0] else ""
        cpu = statistics.median(sum(each.get(process, 0) for process in PROCESSES) for each in rounds)
        rows.append([name, spread(rates[name]), ratio(rates[name], rates[names[0]]), p99, f"{cpu:,.0f}"])
    print(table([load, "Requests/s", "Ratio", "p99, ms", "CPU, µs/request"], rows), flush=True)


def echo(options: argparse.Namespace) -> None:
    with Triton() as triton, serve(options.venvs, BENCH_BATCH_SIZE=options.batch_size) as ours:
        triton.add_model("bench", TRITON_ECHO, {"x": ("FP32", [-1, -1])}, {"y": ("FP32", [-1, -1])}, options.batch_size)
        triton.start(*options.triton_flag)
        theirs = Target({"http": triton.http, "grpc": triton.grpc}, {"server": triton.daemons["triton"].pid})
        for load, (values, clients) in LOADS.items():
            x = np.arange(values, dtype=np.float32)[None]
            shape = f"x:{values}" if options.batch_size > 1 else f"x:1,{values}"
            for protocol, label in PROTOCOLS.items():
                runs = {}
                for name, target in {"triton": theirs, **ours}.items():
                    target.check(protocol, {"x": x}, "y", x)
                    runs[name] = partial(target.measure, protocol, ("--shape", shape, "--concurrency-range", clients))
                compare(f"{load}, {label}", runs, options)
    print_link_floor(options)


def print_link_floor(options: argparse.Namespace) -> None:
    size, rounds = 4 * LOADS["600 kB"][0], range(options.rounds)
    rows = [
        ["Encryption", spread(encryption_seconds(size) * 1e6 for _ in rounds)],
        ["Copies through the kernel", spread(kernel_seconds(size, 1) * 1e6 for _ in rounds)],
    ]
    print(table(["600 kB over any encrypted link", "CPU, µs/request"], rows))


def onnx(options: argparse.Namespace) -> None:
    file = hf_hub_download("Xenova/all-MiniLM-L6-v2", "onnx/model.onnx")
    settings = onnxruntime.SessionOptions()
    settings.intra_op_num_threads = options.threads
    session = onnxruntime.InferenceSession(file, settings)
    # The random numbers of perf_analyzer would be outside the vocabulary.
    batch = {each.name: np.zeros((MODEL_BATCH_SIZE, TOKENS), np.int64) for each in session.get_inputs()}
    flags = ["--input-data=zero", f"--concurrency-range={2 * MODEL_BATCH_SIZE}"]
    flags += [f"--shape={name}:{TOKENS}" for name in batch]

    def alone(seconds: float) -> Sample:
        start, cpu, rows = time.monotonic(), time.process_time(), 0
        while time.monotonic() < start + seconds:
            rows += len(session.run(None, batch)[0])
        return {"rate": rows / (time.monotonic() - start), "worker": (time.process_time() - cpu) * 1e6 / rows}

    runs: dict[str, Callable[[float], Sample]] = {"ONNX Runtime alone": alone}
    with serve(
        options.venvs, BENCH_ONNX=file, BENCH_BATCH_SIZE=MODEL_BATCH_SIZE, BENCH_THREADS=options.threads
    ) as ours:
        for name, target in ours.items():
            for protocol, label in PROTOCOLS.items():
                target.check(protocol, batch, "last_hidden_state", session.run(None, batch)[0])
                runs[f"{name}, {label}"] = partial(target.measure, protocol, flags)
        compare("MiniLM", runs, options)


def main() -> None:
    parts = {"echo": echo, "onnx": onnx}
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("venvs", nargs="+", type=Path, metavar="VENV", help="environment with a wheel to measure")
    parser.add_argument("--parts", nargs="+", choices=parts, default=list(parts))
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--seconds", type=float, default=4, help="length of one run")
    parser.add_argument("--batch-size", type=int, default=32, help="of the echo, in all servers")
    parser.add_argument("--threads", type=int, default=1, help="of ONNX Runtime, both alone and in the worker")
    parser.add_argument("--triton-flag", action="append", default=[], help="further option of tritonserver")
    options = parser.parse_args()
    for part in options.parts:
        parts[part](options)


if __name__ == "__main__":
    main()
