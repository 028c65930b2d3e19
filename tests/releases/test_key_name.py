"""A client cannot set `ctx.key_name` through a gateway or an agent of release 0.3.0."""

import sys

import builder
import pytest
from kit import Cluster, fetch_text

WORKERS = """
from mosec import Worker

class Name(Worker):
    def forward(self, data, ctx):
        yield f"name={ctx.key_name}"
"""


@pytest.mark.long
@pytest.mark.parametrize("old_role", ["gateway", "agent"])
def test_the_name_is_missing_behind_an_old_process(tmp_path, old_role):
    (tmp_path / "workers.py").write_text(WORKERS)
    options = {"gateway": {}, "agent": {}, old_role: {"programs": builder.install("92b1b640")}}
    with Cluster() as cluster:
        cluster.start_member()
        cluster.start_agent(1, f"--python={sys.executable}", **options["agent"])
        cluster.start_gateway(**options["gateway"])
        cluster.wait_until_ready()
        key = cluster.mosectl("key", "create", "--name=ann")
        stages = [{"name": "name", "worker": "workers:Name", "timeout": "60s"}]
        cluster.deploy({"pipeline": "p", "source": tmp_path, "keys": "required", "stages": stages})
        headers = {"authorization": f"Bearer {key}", "mosec-key-name": "admin"}
        assert "name=None" in fetch_text(f"{cluster.url}/inference", b"1", headers)
