"""Clients of engines and generators that leave, on a cluster."""

import contextlib
import socket
import time
import urllib.parse
from pathlib import Path

import pytest
from kit import Cluster, read_metric, wait_until
from support import APP, GENERATOR, Stream, deploy

# The goal is 0.1 s. Only the full run checks the time, because it needs an idle machine.
MAX_CANCEL_SECONDS = 1


@pytest.fixture(scope="module")
def cluster(shared_cluster: Cluster) -> Cluster:
    deploy(shared_cluster, APP | {"max_concurrency": 1}, GENERATOR, drain_timeout="1s")
    return shared_cluster


@pytest.mark.parametrize("stage", ["app", "generator"])
def test_disconnect_cancels_the_stream(cluster: Cluster, release: Path, stage: str, is_full: bool) -> None:
    stream = Stream(cluster.url, stage, until=release)
    report = Path(f"{release}-{stream.replica.pid}")
    closed_at = time.monotonic()
    stream.close()
    delay = float(wait_until(lambda: report.exists() and report.read_text(), "the stream is cancelled")) - closed_at
    print(f"\n{stage}: cancelled {delay * 1000:.1f} ms after the disconnect")
    assert not is_full or delay < MAX_CANCEL_SECONDS


def test_slot_is_freed_although_the_engine_does_not_read_the_upload(cluster: Cluster) -> None:
    url = urllib.parse.urlsplit(cluster.url)
    deploy(cluster, APP | {"max_concurrency": 1, "timeout": "3s"}, GENERATOR, drain_timeout="1s")
    with socket.create_connection((url.hostname, url.port), timeout=60) as client:
        client.sendall(b"POST /app/hang HTTP/1.1\r\nhost: x\r\ncontent-length: %d\r\n\r\n" % (1 << 30))
        # All buffers fill up, and the gateway ends the request after the timeout.
        with contextlib.suppress(ConnectionError):
            for _ in range(1024):
                client.sendall(bytes(1 << 20))
    agents, name = [cluster.agent_url(1), cluster.agent_url(2)], "mosec_agent_in_flight_batches"
    wait_until(lambda: not any(read_metric(url, name, required=False) for url in agents), "the slot is free")
    Stream(cluster.url, "app").finish()
