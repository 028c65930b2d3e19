"""Compares servers of a real model with the model alone, on texts of natural lengths. See REPORT.md.

Each round embeds the same texts with the model alone and through each server. Every vector is checked.
"""

import argparse
import contextlib
import functools
import http.client
import json
import math
import pydoc_data.topics
import random
import runpy
import shlex
import signal
import statistics
import sys
import sysconfig
import tempfile
import time
from collections import defaultdict
from concurrent.futures import ThreadPoolExecutor, wait
from pathlib import Path
from typing import Any

import numpy
from figures import log, ratio, spread, table
from report import wheel
from run import ROOT, RunningServer, ServerError, Workload
from sentence_transformers import SentenceTransformer

MODEL = "sentence-transformers/all-MiniLM-L6-v2"
CLIENTS = 32
SINGLE_TEXTS = 320
# Few clients send the lists, so that they arrive at different times and not all in one batch.
LISTS, LIST_CLIENTS, MAX_LIST = 8, 4, 200
# One client sends queries beside one list, and pauses for this many seconds after each response.
BULK_TEXTS, QUERY_PAUSE = 400, 0.5
# Padding and the order of additions change the last digits of a vector.
TOLERANCE = 1e-4
# The model alone and the peers run with each of these batch sizes, and the best one counts.
MODEL_BATCH_SIZES = (4, 8)
PEER_BATCH_SIZES = (1, 8)
# The model alone also runs with the limit of our service, because short texts gain from larger batches.
MODEL_BATCH_TOKENS = 512
# The variables of each form of our service.
FORMS = {
    "embedded": "",
    "cluster": "",
    "embedded, limit of 16,384": "MAX_BATCH_COST=16384",
    "embedded, characters": "MAX_BATCH_COST=1536 COUNT_CHARACTERS=1",
}
# The effect of `keep_freed_memory`, for servers that do not call it.
KEEP_MEMORY = [f"MALLOC_MMAP_THRESHOLD_={31 << 20}", f"MALLOC_TRIM_THRESHOLD_={62 << 20}"]
SERVICE = Workload("bench/services/embed.py", (CLIENTS,), lambda _: (b'["warm-up"]', None))


def main() -> int:
    options = parse_arguments()
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # stops the servers, too
    rates: dict[str, list[float]] = defaultdict(list)
    latencies: dict[str, list[float]] = defaultdict(list)

    def record(name: str, texts: list[str], start: float) -> None:
        rates[name].append(len(texts) / (time.perf_counter() - start))
        print(f"round {len(rates[name])}, {name}: {rates[name][-1]:.1f} texts/s", file=sys.stderr)

    # Servers run until the end, because loading the model takes as long as a measurement.
    with contextlib.ExitStack() as running:
        named = commands(options, sys.executable) | peer_commands(options)
        if options.baseline:
            directory = Path(running.enter_context(tempfile.TemporaryDirectory()), "venv")
            python = wheel.combine(options.baseline, directory, "target/models-venv") / "bin/python"
            named |= {f"{name}, baseline": command for name, command in commands(options, str(python)).items()}
        servers = [(name, running.enter_context(RunningServer(command, SERVICE))) for name, command in named.items()]
        keep_freed_memory()
        model = SentenceTransformer(MODEL)
        warm_up = create_requests("single", seed=options.rounds)[:CLIENTS]
        for _, server in servers:
            server.wait_until_ready()
            send_all(server.port, warm_up, CLIENTS)
        model.encode([text for [text] in warm_up])
        if options.load == "queries":
            print(compare_queries(servers, model, options))
            return 0
        for number in range(options.rounds):
            requests = create_requests(options.load, seed=number)
            texts = [text for request in requests for text in request]
            for size in options.model_batch_sizes:
                start = time.perf_counter()
                expected = model.encode(texts, batch_size=size)  # sorts the texts by length
                record(f"model alone, batches of {size}", texts, start)
                start = time.perf_counter()
                encode_by_tokens(model, texts, max_texts=size)
                record(f"model alone, sorted by tokens, batches of {size}", texts, start)
            start = time.perf_counter()
            encode_by_tokens(model, texts, max_tokens=MODEL_BATCH_TOKENS)
            record(f"model alone, sorted by tokens, batches of {MODEL_BATCH_TOKENS} tokens", texts, start)
            for name, server in servers[number % len(servers) :] + servers[: number % len(servers)]:
                start = time.perf_counter()
                responses = send_all(server.port, requests, LIST_CLIENTS if options.load == "lists" else CLIENTS)
                record(name, texts, start)
                check([body for body, _ in responses], requests, expected)
                latencies[name] += [seconds for _, seconds in responses]
    print(format_table(rates, latencies))
    return 0


def keep_freed_memory() -> None:
    """Applies the setting of our workers. It comes from the checkout, because this environment may lack the wheel."""
    runpy.run_path(str(ROOT / "python-worker/python/mosec/_process/allocator.py"))["keep_freed_memory"]()


def encode_by_tokens(model: Any, texts: list[str], max_texts: float = math.inf, max_tokens: float = math.inf) -> None:
    """Needs less padding than `encode`, which sorts by characters. `max_tokens` includes the padding."""
    batches: list[list[str]] = []
    for tokens, text in sorted((len(model.tokenizer.encode(text, truncation=True)), text) for text in texts):
        if batches and len(batches[-1]) + 1 <= min(max_texts, max_tokens / tokens):
            batches[-1].append(text)
        else:
            batches.append([text])
    for batch in batches:
        model.encode(batch, batch_size=len(batch))


def compare_queries(servers: list[tuple[str, RunningServer]], model: Any, options: argparse.Namespace) -> str:
    """Measures a list and queries, each alone and beside the other. Returns a table."""
    texts = random.Random(0).choices(paragraphs(), k=options.list_size)
    queries = [[text] for text in random.Random(0).sample([text for text in paragraphs() if len(text) <= 80], 10)]
    expected = model.encode(texts, batch_size=min(options.model_batch_sizes))
    expected_of = {text: model.encode([text]) for [text] in queries}

    def ask(port: int, query: list[str]) -> float:
        body, seconds = send(port, query)
        check([body], [query], expected_of[query[0]])
        return seconds * 1000

    def run_list(port: int, has_queries: bool) -> tuple[float, list[float]]:
        with ThreadPoolExecutor(1) as thread:
            response, waits = thread.submit(send, port, texts), list[float]()
            while has_queries and not (wait([response], QUERY_PAUSE).done and waits):
                waits.append(ask(port, queries[len(waits) % len(queries)]))
            body, seconds = response.result()
        check([body], [texts], expected)
        return len(texts) / seconds, waits

    rounds = defaultdict(list)
    for number in range(options.rounds):
        for name, server in servers:
            alone = statistics.median(ask(server.port, query) for query in queries)
            runs = {mixed: run_list(server.port, mixed) for mixed in (number % 2 == 1, number % 2 == 0)}
            (rate, _), (mixed_rate, waits) = runs[False], runs[True]
            rounds[name].append((alone, statistics.median(waits), max(waits), mixed_rate / rate))
            log(f"{name}: {rate:.1f} texts/s for the list alone, and {len(waits)} queries beside it")
    columns = ["Server", "Query alone, ms", "Beside the list, p50 ms", "Slowest, ms", "Share of the list's rate alone"]
    styles = [",.0f", ",.0f", ",.0f", ".2f"]
    return table(columns, ([name, *map(spread, zip(*values, strict=True), styles)] for name, values in rounds.items()))


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("load", choices=["single", "lists", "queries", "threads"])
    parser.add_argument("--mosec", metavar="PYTHON", help="Python interpreter with MOSEC from PyPI")
    parser.add_argument("--litserve", metavar="PYTHON", help="Python interpreter with LitServe")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--servers", nargs="+", choices=FORMS, default=list(FORMS))
    parser.add_argument("--baseline", metavar="VENV", type=Path, help="also run the servers with the wheel in here")
    parser.add_argument("--list-size", type=int, default=BULK_TEXTS, help="texts in the list of the load `queries`")
    parser.add_argument("--model-batch-sizes", type=int, nargs="+", default=MODEL_BATCH_SIZES)
    parser.add_argument("--peer-batch-sizes", type=int, nargs="+", default=PEER_BATCH_SIZES)
    return parser.parse_args()


def commands(options: argparse.Namespace, python: str) -> dict[str, str]:
    """Returns the command of each of our servers, with the placeholders of `RunningServer`."""
    embedded = shlex.join([python, "{script}", "--address=127.0.0.1", "--port={port}"])
    if options.load == "threads":
        return {
            "two workers": f"env WORKERS=2 {embedded}",
            "two workers, threads for all processors": f"env WORKERS=2 OMP_NUM_THREADS={all_threads()} {embedded}",
        }
    cluster = shlex.join([python, str(ROOT / "bench/support/cluster.py"), "{script}", "--port={port}"])
    return {name: f"env {FORMS[name]} {cluster if name == 'cluster' else embedded}" for name in options.servers}


def peer_commands(options: argparse.Namespace) -> dict[str, str]:
    servers = {}
    tuning = [f"BATCH_SIZE={CLIENTS}", f"ENCODE_SIZE={min(options.model_batch_sizes)}", *KEEP_MEMORY]
    for peer in filter(vars(options).get, ["mosec", "litserve"]):
        for size in options.peer_batch_sizes:
            servers[f"{peer}, batches of {size}"] = peer_command(options, peer, f"BATCH_SIZE={size}")
        servers[f"tuned {peer}"] = peer_command(options, peer, *tuning)
    return servers


def peer_command(options: argparse.Namespace, peer: str, *variables: str) -> str:
    program = [getattr(options, peer), str(ROOT / "bench/inference/embed_peers.py")]
    flags = ["--address=127.0.0.1", "--port={port}", "--timeout=600000"]
    packages = f"MODEL_PACKAGES={sysconfig.get_path('purelib')}"
    return shlex.join(["env", f"PEER={peer}", packages, *variables, *program, *flags])


def all_threads() -> int:
    """Returns the number of threads that PyTorch uses in a process of its own."""
    import torch

    return torch.get_num_threads()


@functools.cache
def paragraphs() -> list[str]:
    """Returns the paragraphs of Python's manual."""
    pages = pydoc_data.topics.topics.values()
    return sorted({" ".join(part.split()) for page in pages for part in page.split("\n\n")} - {""})


def create_requests(load: str, seed: int) -> list[list[str]]:
    """Returns requests with random paragraphs."""
    generator = random.Random(seed)
    sizes = [generator.randint(1, MAX_LIST) for _ in range(LISTS)] if load == "lists" else [1] * SINGLE_TEXTS
    return [generator.choices(paragraphs(), k=size) for size in sizes]


def send_all(port: int, requests: list[list[str]], clients: int) -> list[tuple[bytes, float]]:
    """Returns the body and the latency of each response."""
    with ThreadPoolExecutor(clients) as threads:
        return list(threads.map(functools.partial(send, port), requests))


def send(port: int, texts: list[str]) -> tuple[bytes, float]:
    start = time.perf_counter()
    with contextlib.closing(http.client.HTTPConnection("127.0.0.1", port, timeout=600)) as connection:
        connection.request("POST", SERVICE.path, json.dumps(texts), {"content-type": "application/json"})
        response = connection.getresponse()
        body = response.read()
    if response.status != 200:
        raise ServerError(f"status {response.status}: {body!r:.200}")
    return body, time.perf_counter() - start


def check(bodies: list[bytes], requests: list[list[str]], expected: Any) -> None:
    responses = [json.loads(body) for body in bodies]
    if list(map(len, responses)) != list(map(len, requests)):
        raise ServerError("a response has the wrong number of vectors")
    difference = numpy.abs(numpy.concatenate(responses) - expected).max()
    if not difference <= TOLERANCE:
        raise ServerError(f"a vector differs from that of the model alone by {difference}")


def format_table(rates: dict[str, list[float]], latencies: dict[str, list[float]]) -> str:
    alone = max((values for name, values in rates.items() if name not in latencies), key=statistics.median)
    p50 = {name: f"{statistics.median(values) * 1000:,.0f}" for name, values in latencies.items()}
    rows = ([name, spread(values, ".1f"), ratio(values, alone), p50.get(name, "")] for name, values in rates.items())
    return table(["Server", "Texts/s", "Against the best use alone", "p50, ms"], rows)


if __name__ == "__main__":
    sys.exit(main())
