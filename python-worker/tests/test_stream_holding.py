"""Tests that an event stream begins while its pipeline starts. Gateways hold a request that long only with a leader."""

from pathlib import Path
from urllib.request import Request, urlopen

import pytest
from kit import TIMEOUT, Cluster

pytestmark = pytest.mark.slow

WORKER = """
import os, time
from mosec import Worker

class Model(Worker):
    def __init__(self, gate):
        while os.path.exists(gate):
            time.sleep(0.05)

    def forward(self, data):
        yield "a"
"""


def test_a_held_stream_gets_comments_and_then_its_events(tmp_path: Path) -> None:
    (tmp_path / "model.py").write_text(WORKER)
    gate = tmp_path / "gate"
    stage = {"name": "s", "worker": "model:Model", "args": {"gate": str(gate)}}
    manifest = {"pipeline": "p", "source": tmp_path, "idle_timeout": "1s", "timeout": "2m"}
    with Cluster() as cluster:
        cluster.up()
        cluster.deploy(manifest | {"stages": [stage], "routes": [{"path": "/p"}]})
        cluster.wait_until(lambda: not cluster.status()["pipelines"][0]["replicas"], "the pipeline has stopped")
        gate.touch()
        with urlopen(Request(f"{cluster.url}/p", b'{"stream": true}'), timeout=TIMEOUT) as response:
            assert (response.status, response.readline()) == (200, b":\n")
            gate.unlink()
            assert b"data: a\n\n" in response.read()
