"""Measures how two API keys share 16 places of an engine, without and with `fair_keys`, and a limit in tokens.

Exits with 1 if a figure misses its target.
"""

import argparse
import contextlib
import json
import random
import statistics
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from http.client import HTTPConnection
from pathlib import Path

from kit import Cluster, Load

PLACES = 16
BULK_CLIENTS, BULK_SECONDS = 80, 4.0
CHAT_CLIENTS, CHAT_SECONDS = 32, 0.4
TOKENS_PER_ANSWER, TOKENS_PER_SECOND = 100, 2000
#: The gateways of the keys `bulk` and `chat`.
SETUPS = {"one": ([0], [0]), "one-each": ([0], [1]), "both": ([0, 1], [0, 1])}


@dataclass(frozen=True)
class Answer:
    """All times are those of `time.monotonic`, which the processes of a host share."""

    sent: float
    first_token: float
    #: The time in the engine.
    start: float
    end: float


class Client:
    """The requests of one key."""

    def __init__(self, cluster: Cluster, name: str, gateways: Sequence[int], *flags: str) -> None:
        self.key = cluster.mosectl("key", "create", f"--name={name}", *flags)
        self.addresses = [cluster.urls[number].removeprefix("http://") for number in gateways]
        self.answers: list[Answer] = []

    def senders(self, count: int, seconds: float) -> list[Callable[[], None]]:
        return [partial(self.send, self.addresses[number % len(self.addresses)], seconds) for number in range(count)]

    def send(self, address: str, seconds: float) -> None:
        body = {"model": "sleep", "seconds": seconds * random.uniform(0.5, 1.5), "tokens": TOKENS_PER_ANSWER}
        with contextlib.closing(HTTPConnection(address, timeout=120)) as connection:
            sent = time.monotonic()
            connection.request("POST", "/v1/generate", json.dumps(body), {"x-api-key": self.key})
            response = connection.getresponse()
            if response.status == 429:
                return
            assert response.status == 200, response.read()
            response.readline()
            first_token = time.monotonic()
            last = json.loads(response.read().strip().removeprefix(b"data:"))
        self.answers.append(Answer(sent, first_token, last["start"], last["end"]))

    def share_of_places(self, start: float, end: float) -> float:
        busy = sum(max(0, min(end, each.end) - max(start, each.start)) for each in self.answers)
        return busy / (end - start) / PLACES


@contextlib.contextmanager
def serve(gateways: int, *, fair_keys: bool) -> Iterator[Cluster]:
    stage = {"name": "sleep", "engine": "python engine.py {port}", "max_concurrency": PLACES, "fair_keys": fair_keys}
    manifest = {"pipeline": "sleep", "source": Path(__file__).resolve().parent, "keys": "required", "stages": [stage]}
    with Cluster() as cluster:
        cluster.start(gateways=gateways)
        cluster.deploy(manifest | {"routes": [{"path": "/v1", "models": "sleep"}]})
        yield cluster


def run_load(senders: Sequence[Callable[[], None]], seconds: float, pause: float) -> tuple[float, float]:
    """Returns the start and the end of the period that counts."""
    with Load(*senders, pause=pause):
        time.sleep(2 * BULK_SECONDS)
        start = time.monotonic()
        time.sleep(seconds)
        return start, time.monotonic()


def measure_places(setup: str, chat_clients: int, seconds: float, *, fair_keys: bool) -> tuple[float, float, float]:
    """Returns the median time to the first token of `chat`, its share of the places, and that of both keys."""
    of_bulk, of_chat = SETUPS[setup]
    with serve(1 + max(of_chat), fair_keys=fair_keys) as cluster:
        bulk, chat = Client(cluster, "bulk", of_bulk), Client(cluster, "chat", of_chat)
        senders = bulk.senders(BULK_CLIENTS, BULK_SECONDS) + chat.senders(chat_clients, CHAT_SECONDS)
        start, end = run_load(senders, seconds, pause=0.05)
    waits = [each.first_token - each.sent for each in chat.answers if start <= each.first_token and each.sent < end]
    share = chat.share_of_places(start, end)
    return statistics.median(waits), share, share + bulk.share_of_places(start, end)


def measure_tokens(setup: str, seconds: float) -> float:
    """Returns the tokens that eight eager clients get, as a share of their limit."""
    gateways = SETUPS[setup][1]
    with serve(1 + max(gateways), fair_keys=False) as cluster:
        client = Client(cluster, "limited", gateways, f"--tokens={TOKENS_PER_SECOND}/s")
        start, end = run_load(client.senders(8, 0.1), seconds, pause=0.05)
    answers = sum(start <= each.end < end for each in client.answers)
    return answers * TOKENS_PER_ANSWER / (end - start) / TOKENS_PER_SECOND


def compare_places(setup: str, chat_clients: int, seconds: float) -> bool:
    """Prints the figures without and with the setting. Returns whether they meet the targets."""
    usual, fair = (measure_places(setup, chat_clients, seconds, fair_keys=is_on) for is_on in (False, True))
    for is_on, (wait, share, used) in [("no", usual), ("yes", fair)]:
        print(f"| {setup} | {chat_clients} | {is_on} | {wait:.2f} s | {share:.1%} | {used:.1%} |", flush=True)
    wait, share, used = fair
    is_fair = 0.4 <= share <= 0.6 if chat_clients == CHAT_CLIENTS else wait <= usual[0] / 10
    return is_fair and used >= 0.95


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--setups", nargs="+", choices=SETUPS, default=list(SETUPS))
    parser.add_argument("--seconds", type=float, default=20, help="length of each measurement (%(default)s)")
    options = parser.parse_args()
    print("| Gateways | Clients of `chat` | `fair_keys` | Its first token | Its share of the places | Places in use |")
    print("|---|--:|---|--:|--:|--:|")
    results = [compare_places(setup, count, options.seconds) for setup in options.setups for count in (2, CHAT_CLIENTS)]
    print("\n| Gateways | Tokens, as a share of the limit |\n|---|--:|")
    for setup in options.setups:
        share = measure_tokens(setup, options.seconds)
        print(f"| {setup} | {share:.1%} |", flush=True)
        results.append(0.9 <= share <= 1.1)
    return int(not all(results))


if __name__ == "__main__":
    sys.exit(main())
