"""Compares streams of llama.cpp alone, behind an embedded server, and behind a cluster.

Measures the time to the first token with one stream and a tiny model, and tokens per second with 16 streams and a model
of the given size. The servers take turns, so that other load on the machine affects all of them. Checks every token.
"""

import argparse
import asyncio
import contextlib
import json
import random
import shlex
import sys
import tempfile
import time
from collections.abc import Callable, Coroutine, Iterator
from pathlib import Path

from cluster import kit
from counting_model import LAST_NUMBER, CountingModel, add_size_options, continuation
from figures import ratio, spread, table
from run import ROOT, RunningServer, ServerError, Workload

PATH = "/v1/chat/completions"
STREAMS = 16
# Lengths of the responses for the two measurements.
SHORT_TOKENS, LONG_TOKENS = 8, 64
# Time limit of one measurement in seconds.
TIMEOUT = 120

# The path of a Unix socket, or a TCP port.
Address = Path | int


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    add_size_options(parser, CountingModel(layers=8, width=640))
    parser.add_argument("--seconds", type=float, default=90, help="time for all measurements (default: %(default)s)")
    options = parser.parse_args()
    with start_servers(CountingModel()) as servers:
        delays = take_turns(servers, first_token_ms, options.seconds / 6)
    with start_servers(CountingModel(options.layers, options.width)) as servers:
        rates = take_turns(servers, tokens_per_second, options.seconds * 5 / 6)

    rows = (
        [name, spread(delays[name], ".2f"), spread(rates[name]), ratio(rates[name], rates["engine"])]
        for name in servers
    )
    print(
        table(["Server", "First token of 1 stream, ms", f"Tokens/s of {STREAMS} streams", "Against the engine"], rows)
    )
    print(f"The times are from {len(delays['engine'])} rounds, and the rates from {len(rates['engine'])}.")


@contextlib.contextmanager
def start_servers(model: CountingModel) -> Iterator[dict[str, Address]]:
    """Starts the three servers, each with its own engine."""
    with contextlib.ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="mosec-bench-")))
        file, socket = directory / "count.gguf", directory / "engine.sock"
        model.write_gguf(file)
        engine = kit.Process([sys.executable, ROOT / "tests/support/llama.py", file, socket], directory / "log")
        stack.enter_context(engine)
        servers: dict[str, Address] = {"engine": socket}
        workload = Workload("bench/services/engine.py", (), lambda after: (request_body(after, 1), None), path=PATH)
        for name, launcher in {"embedded": [], "cluster": [str(ROOT / "bench/support/cluster.py")]}.items():
            command = shlex.join(["env", f"MODEL={file}", sys.executable, *launcher, "{script}", "--port", "{port}"])
            server = stack.enter_context(RunningServer(command, workload))
            server.wait_until_ready()
            servers[name] = server.port
        engine.wait_until(lambda: asyncio.run(generate(socket, 1)), "a loaded model", ignore=(OSError,))
        yield servers


def take_turns(
    servers: dict[str, Address], measure: Callable[[Address], Coroutine[None, None, float]], seconds: float
) -> dict[str, list[float]]:
    """Returns the result of each round by server. The first round warms up, and at least three others follow."""
    results: dict[str, list[float]] = {name: [] for name in servers}
    deadline = time.monotonic() + seconds
    with asyncio.Runner() as runner:
        while time.monotonic() < deadline or len(results["engine"]) < 4:
            for name in random.sample(list(servers), len(servers)):
                results[name].append(runner.run(asyncio.wait_for(measure(servers[name]), TIMEOUT)))
    return {name: values[1:] for name, values in results.items()}


async def first_token_ms(address: Address) -> float:
    return await generate(address, SHORT_TOKENS) * 1000


async def tokens_per_second(address: Address) -> float:
    start = time.perf_counter()
    await asyncio.gather(*(generate(address, LONG_TOKENS) for _ in range(STREAMS)))
    return STREAMS * LONG_TOKENS / (time.perf_counter() - start)


async def generate(address: Address, tokens: int, host: str = "bench") -> float:
    """Reads and checks a stream on a new connection. Returns the seconds from connecting to the first token.

    Uses no HTTP library, because it would need more time than the gateway.
    """
    after = random.randint(1, LAST_NUMBER)
    body = request_body(after, tokens)
    request = f"POST {PATH} HTTP/1.1\r\nhost: {host}\r\ncontent-length: {len(body)}\r\n\r\n".encode() + body
    start = time.perf_counter()
    if isinstance(address, Path):
        reader, writer = await asyncio.open_unix_connection(address)
    else:
        reader, writer = await asyncio.open_connection("127.0.0.1", address)
    with contextlib.closing(writer):
        writer.write(request)
        head = await reader.readuntil(b"\r\n\r\n")
        if not head.startswith(b"HTTP/1.1 200"):
            raise ConnectionError(f"{address} responded with {head!r}")
        events, delay = bytearray(), 0.0
        while size := int(await reader.readline(), 16):
            events += (await reader.readexactly(size + 2))[:size]
            if not delay and b'"content":" ' in events:
                delay = time.perf_counter() - start
    chunks = [json.loads(line.removeprefix(b"data:")) for line in events.splitlines() if line.startswith(b"data: {")]
    text = "".join(chunk["choices"][0]["delta"].get("content") or "" for chunk in chunks)
    if not delay or text != continuation(after, tokens):
        raise ServerError(f"{address} returned {text!r}, expected {continuation(after, tokens)!r}")
    return delay


def request_body(after: int, tokens: int) -> bytes:
    messages = [{"role": "user", "content": f"after {after}"}]
    return json.dumps({"messages": messages, "max_tokens": tokens, "stream": True}).encode()


if __name__ == "__main__":
    main()
