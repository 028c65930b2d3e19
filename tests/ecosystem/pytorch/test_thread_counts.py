"""Tests the numbers of threads that PyTorch and NumPy really use in workers."""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest
from kit import Service

PROCESSORS = set(sorted(os.sched_getaffinity(0))[:2])
VARIABLES = ("OMP_NUM_THREADS", "MKL_NUM_THREADS", "OPENBLAS_NUM_THREADS")
COUNT = """
def count():
    import numpy, threadpoolctl, torch

    pools = [pool for pool in threadpoolctl.threadpool_info() if "numpy" in pool["filepath"]]
    return {"torch": torch.get_num_threads(), "numpy": pools[0]["num_threads"]}
"""
SCRIPT = f"""
import os
from mosec import Server, Worker
{COUNT}
if "IN_CODE" in os.environ:
    import torch

    torch.set_num_threads(2)

class Light(Worker):
    def forward(self, data):
        return data

class Model(Worker):
    def forward(self, data):
        return count()

if __name__ == "__main__":
    os.sched_setaffinity(0, {PROCESSORS})
    server = Server()
    server.append_worker(Light, num=2, route="/single")
    server.append_worker(Model, route="/single")
    server.append_worker(Model, num=2, route="/shared")
    server.append_worker(Model, num=2, route="/env", env=[{{"OMP_NUM_THREADS": "2"}}] * 2)
    server.append_worker(Model, num=2, route="/code", env=[{{"IN_CODE": "1"}}] * 2)
    server.append_worker(Model, cpus=1, route="/cpus")
    server.run()
"""


@pytest.mark.long
def test_replicas_share_the_processors_unless_the_user_decides(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    assert len(PROCESSORS) == 2, "this test needs two processors"
    for name in VARIABLES:
        monkeypatch.delenv(name, raising=False)
    program = f"import json, os\nos.sched_setaffinity(0, {PROCESSORS})\n{COUNT}\nprint(json.dumps(count()))"
    # PyTorch uses one thread if both processors belong to one core.
    unlimited = json.loads(
        subprocess.check_output([sys.executable, "-c", program], env=os.environ | {VARIABLES[0]: "2"})
    )
    (tmp_path / "server.py").write_text(SCRIPT)
    routes = ("single", "shared", "env", "code", "cpus")
    with Service(tmp_path, tmp_path / "server.py") as service:
        found = {route: json.loads(service.post(f"/{route}", b"1")[2]) for route in routes}
    assert found["single"] == found["env"] == unlimited and unlimited["numpy"] == 2
    assert found["shared"] == found["cpus"] == {"torch": 1, "numpy": 1}
    assert found["code"]["torch"] == 2
