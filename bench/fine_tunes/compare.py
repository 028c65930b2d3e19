"""Measures 40 LoRA adapters with skewed traffic, with and without affinity, beside Ray Serve's multiplexing."""

import argparse
import contextlib
import copy
import http.client
import json
import math
import os
import random
import shlex
import signal
import statistics
import sys
import sysconfig
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import NamedTuple

from figures import spread, table
from offline import leave_network_with_model
from run import ROOT, START_TIMEOUT, RunningServer, ServerError, Workload

sys.path.append(str(ROOT / "examples/lora"))
from counted import HEADER, REPLICAS
from lora_model import BASE, load_base
from make_adapters import make_adapters

HERE = Path(__file__).resolve().parent
TENANTS = [f"tenant-{rank}" for rank in range(1, 41)]
# Zipf's law: the first tenant sends 23% of the requests, and the last one 0.6%.
WEIGHTS = [1 / rank for rank in range(1, len(TENANTS) + 1)]
TEXTS = [
    "My parcel has not arrived, and it was due on Monday.",
    "Can I change the address of an order that I placed yesterday?",
    "Thank you, the replacement works well.",
    "You have charged my card twice for the same invoice.",
]
TOLERANCE = 1e-4
# The clients start together, so the first answers of a round do not count.
SETTLE_SECONDS = 2
NAMES = {"ray": "Ray Serve", "affinity": "This project", "plain": "This project, without affinity"}
SERVICE = Workload("bench/fine_tunes/service.py", (1,), lambda _: (b'""', None))
Expected = dict[tuple[str, str], list[float]]


class Answer(NamedTuple):
    seconds: float
    calls: float
    loads: float


def main() -> None:
    options = parse_arguments()
    leave_network_with_model(BASE)
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # stops the servers, too
    with tempfile.TemporaryDirectory() as adapters, contextlib.ExitStack() as stack:
        os.environ.update(HF_HUB_OFFLINE="1", OMP_NUM_THREADS="1", TOKENIZERS_PARALLELISM="false")
        os.environ.update(LORA_ADAPTERS=adapters, MODEL_PACKAGES=sysconfig.get_path("purelib"))
        os.environ["PYTHONPATH"] = f"{HERE}:{HERE.parent}/support:{ROOT}/examples/lora"
        servers = {
            name: stack.enter_context(RunningServer(command(name, options), SERVICE)) for name in options.servers
        }
        expected = run_each_adapter_alone(Path(adapters))
        for server in servers.values():
            server.wait_until_ready()
        wait_for_replicas(Path(adapters), REPLICAS * len(servers))
        for server in servers.values():
            measure(server, expected, options.clients[0], options.warm_up, seed=-1)
        for clients in options.clients:
            rounds: dict[str, list[list[Answer]]] = {name: [] for name in servers}
            for seed in range(options.rounds):
                for name in list(servers)[:: -1 if seed % 2 else 1]:
                    rounds[name].append(measure(servers[name], expected, clients, options.seconds, seed))
            print_table(clients, rounds, options.seconds)


def command(name: str, options: argparse.Namespace) -> str:
    ours = [sys.executable, "{script}"]
    ray = [options.ray / "bin/python", HERE / "ray_service.py", *shlex.split(options.ray_flags)]
    words = ray if name == "ray" else ["env", "AFFINITY=1", *ours] if name == "affinity" else ours
    return shlex.join([*map(str, words), "--address=127.0.0.1", "--port={port}"])


def run_each_adapter_alone(directory: Path) -> Expected:
    from peft import PeftModel
    from transformers import AutoTokenizer

    make_adapters(directory, TENANTS)
    base, expected = load_base(), {}
    tokens = AutoTokenizer.from_pretrained(BASE)(TEXTS, padding=True, return_tensors="pt")
    for tenant in TENANTS:
        results = PeftModel.from_pretrained(copy.deepcopy(base), directory / tenant)(**tokens).logits.softmax(-1)
        expected.update({(tenant, text): result for text, result in zip(TEXTS, results.tolist(), strict=True)})
    return expected


def wait_for_replicas(directory: Path, count: int) -> None:
    deadline = time.monotonic() + START_TIMEOUT
    while (ready := len(list(directory.glob("ready-*")))) < count:
        if time.monotonic() > deadline:
            raise ServerError(f"only {ready} of {count} replicas have loaded the base model")
        time.sleep(0.2)


def measure(server: RunningServer, expected: Expected, clients: int, seconds: float, seed: int) -> list[Answer]:
    """Returns the answers that arrive in `seconds`. Each client waits for its answer, and then draws a new tenant."""
    start = time.monotonic() + SETTLE_SECONDS

    def run_client(number: int) -> list[Answer]:
        generator, answers = random.Random(f"{seed} {number}"), []
        with contextlib.closing(http.client.HTTPConnection("127.0.0.1", server.port, timeout=120)) as connection:
            while (sent := time.monotonic()) < start + seconds:
                [tenant], text = generator.choices(TENANTS, WEIGHTS), generator.choice(TEXTS)
                connection.request("POST", "/inference", json.dumps(text).encode(), {HEADER: tenant})
                if (response := connection.getresponse()).status != 200:
                    raise ServerError(f"a request failed with status {response.status}: {response.read()!r:.200}")
                answer = json.load(response)
                if not math.dist(answer["result"], expected[tenant, text]) <= TOLERANCE:
                    raise ServerError(f"a result for {tenant} differs from that of its adapter alone")
                if start <= (now := time.monotonic()) < start + seconds:
                    answers.append(Answer(now - sent, answer["calls"], answer["loads"]))
        return answers

    with ThreadPoolExecutor(clients) as threads:
        return [answer for answers in threads.map(run_client, range(clients)) for answer in answers]


def print_table(clients: int, results: dict[str, list[list[Answer]]], seconds: float) -> None:
    rows = []
    for name, rounds in results.items():
        rates = spread(len(answers) / seconds for answers in rounds)
        times, calls, loads = zip(*(answer for answers in rounds for answer in answers), strict=True)
        p99 = statistics.quantiles(times, n=100, method="inclusive")[98] * 1000
        rows.append(
            [NAMES[name], rates, f"{p99:,.0f}", f"{len(times) / sum(calls):.1f}", f"{statistics.mean(loads):.1%}"]
        )
    print(table([f"Clients: {clients}", "Requests/s", "p99, ms", "Mean batch", "Requests that load"], rows), flush=True)


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--ray", type=Path, default=ROOT / "target/autoscaling-venv", help="environment with Ray Serve")
    parser.add_argument("--ray-flags", default="", help="options of ray_service.py")
    parser.add_argument("--servers", nargs="+", choices=NAMES, default=list(NAMES))
    parser.add_argument("--clients", nargs="+", type=int, default=[32, 256])
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--seconds", type=float, default=10, help="measured time of each round (%(default)s)")
    parser.add_argument("--warm-up", type=float, default=8, help="seconds in which the caches fill (%(default)s)")
    options = parser.parse_args()
    if min(*options.clients, options.rounds, options.seconds) <= 0:
        parser.error("--clients, --rounds and --seconds must be above 0")
    return options


if __name__ == "__main__":
    main()
