"""Stages on an agent of the release 2dce8139 appear in the traces of a new gateway."""

import builder
import pytest
from kit import Cluster, fetch
from kit.otlp import Receiver

WORKERS = """
from mosec import Worker

class First(Worker):
    def forward(self, data, ctx):
        return dict(ctx.headers)

class Last(Worker):
    def forward(self, data):
        yield data
"""


@pytest.mark.long
def test_old_agent_and_workers_serve_traced_requests(tmp_path):
    (tmp_path / "workers.py").write_text(WORKERS)
    old, trace = builder.install("2dce8139"), "1" * 32
    with Receiver() as receiver, Cluster(env=receiver.env) as cluster:
        cluster.start_member()
        cluster.start_agent(1, f"--python={old}/python", programs=old)
        cluster.start_gateway()
        cluster.wait_until_ready()
        stages = [{"name": name, "worker": f"workers:{name.title()}", "timeout": "60s"} for name in ("first", "last")]
        cluster.deploy({"pipeline": "p", "source": tmp_path, "stages": stages})
        headers = {"traceparent": f"00-{trace}-{'2' * 16}-01"}
        response = fetch(f"{cluster.url}/inference", b"1", headers)
        assert response.status == 200 and b"{}" in response.body
        receiver.wait_for(trace, "POST /inference", "first queue", "first worker", "last queue", "last worker")
