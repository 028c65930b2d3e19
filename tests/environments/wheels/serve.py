"""Serves `service` with the installed package, standalone and on a cluster, and checks the responses."""

import json
import os
import signal
import tempfile
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

from kit import Cluster, Service, fetch_text, wait_until

SCRIPT = Path(__file__).resolve().parent / "service/server.py"
# Emulation is slow.
FLAGS = ("--timeout", "120000")


def call(url: str, value: Any = None) -> str:
    body = None if value is None else json.dumps(value, ensure_ascii=False).encode()
    return fetch_text(url, body)


def reverse(url: str, value: Any) -> int:
    """Checks one request, and returns the process ID of the last worker."""
    result = json.loads(call(f"{url}/reverse", value))
    assert result["value"] == value[::-1], f"{result!r:.200}"
    return int(result["pid"])


def check(url: str) -> None:
    pid = wait_until(lambda: reverse(url, "ready"), f"a response from {url}", ignore=(AssertionError,))
    # C's `char` is unsigned on aarch64, and vector instructions differ.
    reverse(url, ['größer "日本" \n🙂' * 40, -1.5e-7, 2**63 - 1, None])
    reverse(url, os.urandom(2 << 20).hex())
    with ThreadPoolExecutor(8) as threads:
        list(threads.map(lambda number: reverse(url, [number, "x" * number]), range(100)))
    assert call(f"{url}/words", "one two") == "data: one\n\ndata: two\n\n"
    assert "process_resident_memory_bytes" in call(f"{url}/metrics")
    os.kill(pid, signal.SIGKILL)
    if "QEMU_CPU" in os.environ:
        # An emulated worker needs longer to start than requests wait for a stage without workers.
        wait_until(lambda: reverse(url, "ready"), "the next worker", ignore=(AssertionError,))
    assert reverse(url, "after a crash") != pid


def main() -> None:
    with tempfile.TemporaryDirectory() as directory, Service(Path(directory), SCRIPT) as server:
        check(server.url)
        assert server.stop() == 0, server.output

    # Adds certificates, TLS, QUIC, Raft on disk, and a bundle that is compressed with zstd.
    with Cluster() as cluster:
        cluster.start()
        cluster.deploy(SCRIPT, "--", *FLAGS)
        check(cluster.url)


if __name__ == "__main__":
    main()
