"""Measures MiniLM's starts and memory with and without `preload`, and its start from zero on Ray Serve.

Run it with an interpreter that has this project and sentence-transformers. Exits with 1 if a request to a stage with
`preload` fails, or if a response is wrong.
"""

import argparse
import contextlib
import json
import math
import os
import signal
import sys
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import psutil
from figures import log, spread, table
from huggingface_hub import snapshot_download
from kit import Cluster, fetch, is_running, wait_until
from offline import has_left_network, leave_network

HERE = Path(__file__).resolve().parent
MODEL = "sentence-transformers/all-MiniLM-L6-v2"
REQUEST = b'"How long does a start take?"'
FORMS = ("plain", "preload")
# All ports are free, because the benchmark has its own network namespace.
RAY_PORT = 8200
# Seconds without requests before a stop. A kill and its request must fit into them.
IDLE_SECONDS = 2


@dataclass
class Case:
    seconds: list[float] = field(default_factory=list)
    model_seconds: list[float] = field(default_factory=list)
    vectors: list[list[float]] = field(default_factory=list)
    failed: int = 0

    def measure(self, url: str, kill: int | None = None) -> int:
        """Repeats a request until it succeeds, and returns the process that has responded."""

        def send() -> Any:
            status, _, body = fetch(url, REQUEST)
            self.failed += status != 200
            return status == 200 and json.loads(body)

        start = time.perf_counter()
        if kill:
            os.kill(kill, signal.SIGKILL)
        result = wait_until(send, f"a response of {url}")
        self.seconds.append(time.perf_counter() - start)
        self.model_seconds.append(result["model_seconds"])
        self.vectors.append(result["vector"])
        return int(result["pid"])


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--ray", metavar="VENV", type=Path, help="environment with Ray Serve")
    parser.add_argument("--spare", action="store_true", help="give Ray an idle process with the imports for each round")
    parser.add_argument("--rounds", type=int, default=3, help="0 measures only the memory")
    parser.add_argument("--no-memory", action="store_true")
    options = parser.parse_args()
    if not has_left_network():
        snapshot_download(MODEL, allow_patterns=["*.json", "model.safetensors"])
    leave_network()
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    is_correct = not options.rounds or report(measure_starts(options))
    if not options.no_memory:
        compare_memory(max(1, options.rounds))
    return int(not is_correct)


@contextlib.contextmanager
def running_cluster() -> Iterator[Cluster]:
    with Cluster(env={"HF_HUB_OFFLINE": 1}) as cluster:
        cluster.start()
        yield cluster


def deploy(cluster: Cluster, form: str, replicas: int = 1, **settings: str) -> str:
    """Returns the URL of the new pipeline."""
    stage = {"name": "embed", "worker": "model:Embed", "args": {"model": MODEL}, "timeout": "2m"}
    stages = [stage | {"replicas": replicas, "preload": form == "preload"}]
    manifest = {"pipeline": form, "source": HERE / "service", "timeout": "2m", "routes": [{"path": f"/{form}"}]}
    cluster.deploy(manifest | {"stages": stages} | settings, "--timeout=5m")
    return f"{cluster.url}/{form}"


def start_ray(cluster: Cluster, venv: Path, spares: int) -> str:
    """Returns the URL. Ray gets the files of the same libraries, after its own packages."""
    paths = [HERE.parent / "support", *venv.glob("lib/python*/site-packages"), Path(psutil.__file__).parents[1]]
    command = [venv / "bin/python", HERE / "ray_model.py", MODEL, f"--port={RAY_PORT}", f"--spares={spares}"]
    ray = cluster.spawn("ray", *command, env={"PYTHONPATH": os.pathsep.join(map(str, paths))}, start_new_session=True)
    ray.wait_until(lambda: "accepts requests" in ray.output, "Ray Serve", timeout=300)
    return f"http://127.0.0.1:{RAY_PORT}/"


def measure_starts(options: argparse.Namespace) -> dict[str, Case]:
    cases: dict[str, Case] = {}
    idle_starts = 0
    with running_cluster() as cluster:
        urls = {}
        for form in FORMS:
            urls[form] = deploy(cluster, form, idle_timeout=f"{IDLE_SECONDS}s")
        for pid in worker_pids(cluster):
            wait_for_stop(pid)
        if options.ray:
            urls["Ray Serve"] = start_ray(cluster, options.ray.absolute(), options.spare * options.rounds)
        for number in range(options.rounds):
            for name in reversed(urls) if number % 2 else urls:
                wait_until(are_servers_idle, "idle servers")
                existing = psutil.pids()
                pid = cases.setdefault(f"{name}, from zero", Case()).measure(urls[name])
                if name in FORMS:
                    pid = cases.setdefault(f"{name}, after kill -9", Case()).measure(urls[name], kill=pid)
                else:
                    idle_starts += pid in existing
                wait_for_stop(pid)
    if options.ray:
        print(f"Ray Serve used an idle process in {idle_starts} of {options.rounds} starts.\n")
    return cases


def worker_pids(cluster: Cluster) -> list[int]:
    return [
        each["pid"] for pipeline in cluster.status()["pipelines"] for each in pipeline["replicas"] if each.get("pid")
    ]


def wait_for_stop(pid: int) -> None:
    wait_until(lambda: not is_running(pid), "the stop of an idle worker")


def are_servers_idle() -> bool:
    """Returns false while a process uses much of a processor, such as for imports in the background."""
    processes = psutil.Process().children(recursive=True)
    try:
        for process in processes:
            process.cpu_percent()
        time.sleep(0.5)
        return all(process.cpu_percent() < 25 for process in processes)
    except psutil.NoSuchProcess:
        return False


def report(cases: dict[str, Case]) -> bool:
    """Prints the times. Returns whether all responses were right."""
    rows = (
        [name, spread(case.seconds, ".2f"), spread(case.model_seconds, ".2f"), case.failed]
        for name, case in cases.items()
    )
    print(table(["First response", "Seconds", "In the model, s", "Failed requests"], rows))
    first, *others = [vector for case in cases.values() for vector in case.vectors]
    wrong = sum(not math.dist(first, vector) < 1e-4 for vector in others)
    log(f"wrong responses: {wrong}")
    return not wrong and not any(case.failed for name, case in cases.items() if name.startswith("preload"))


def compare_memory(rounds: int) -> None:
    rows = [
        [form, *(spread(measure_memory(form, replicas) for _ in range(rounds)) for replicas in (1, 3))]
        for form in FORMS
    ]
    print(table(["PSS, MiB", "1 replica", "3 replicas"], rows))


def measure_memory(form: str, replicas: int) -> float:
    """Returns the MiB of the workers and their template. They run alone, because PSS divides the pages of libraries."""
    with running_cluster() as cluster:
        url, used = deploy(cluster, form, replicas), set[int]()

        def have_all_responded() -> bool:
            with ThreadPoolExecutor(2 * replicas) as threads:
                used.update(threads.map(Case().measure, [url] * 20 * replicas))
            return len(used) == replicas

        wait_until(have_all_responded, "responses of all replicas")
        processes = psutil.Process(cluster.daemons["agent-1"].pid).children(recursive=True)
        return float(sum(process.memory_full_info().pss for process in processes)) / 2**20


if __name__ == "__main__":
    sys.exit(main())
