"""Measures the time of a batch and the transactions of an idle gateway, with PostgreSQL behind a delay."""

import asyncio
import contextlib
import time
from argparse import Namespace

from common import run_batch, serve
from kit import HOST
from kit.postgres import Postgres

LINES = 15
IDLE_SECONDS = 10


def measure(options: Namespace) -> None:
    print(f"| Round trip | {LINES} lines of 1 s | Idle transactions/s |\n|--:|--:|--:|")
    with Postgres() as postgres:
        for round_trip in (0, 0.08):
            asyncio.run(Network(postgres, round_trip).measure(options))


class Network:
    def __init__(self, postgres: Postgres, round_trip: float) -> None:
        self.postgres, self.round_trip, self.transactions = postgres, round_trip, 0

    async def measure(self, options: Namespace) -> None:
        async with await asyncio.start_server(self.relay, HOST, 0) as server:
            address = f"{HOST}:{server.sockets[0].getsockname()[1]}"
            url = self.postgres.create_database().replace(self.postgres.address, address)
            await asyncio.to_thread(self.run, Namespace(venv=options.venv, job_store=url))

    def run(self, options: Namespace) -> None:
        with serve(options, "sleep", BATCH_SIZE=1) as service:
            time.sleep(IDLE_SECONDS)
            self.transactions = 0
            time.sleep(IDLE_SECONDS)
            idle, start = self.transactions / IDLE_SECONDS, time.perf_counter()
            assert list(run_batch(service, [1] * LINES)) == [1] * LINES
            print(f"| {self.round_trip * 1000:.0f} ms | {time.perf_counter() - start:.1f} s | {idle:.1f} |", flush=True)

    async def relay(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        database = await asyncio.open_connection(*self.postgres.address.split(":"))
        with contextlib.suppress(OSError, asyncio.CancelledError):
            await asyncio.gather(self.copy(reader, database[1]), self.copy(database[0], writer))

    async def copy(self, source: asyncio.StreamReader, sink: asyncio.StreamWriter) -> None:
        with contextlib.closing(sink):
            while data := await source.read(1 << 20):
                self.transactions += data.count(b"BEGIN ISOLATION")
                asyncio.get_running_loop().call_later(self.round_trip / 2, sink.write, data)
