"""Stores what 0.3.0 has added: calls, a route with jobs, `preload`, and model files from a path."""

import json
from typing import Any

from release_cluster import ReleaseCluster
from scenario import request_to

WORKERS = """\
import os
from pathlib import Path

import mosec

class Caller(mosec.Worker):
    def __init__(self, model):
        self.model = model

    async def forward(self, data):
        return [await self.model(data)]

class Model(mosec.Worker):
    def forward(self, data):
        return Path(os.environ["MOSEC_MODEL_DIR"], "labels").read_text()
"""


def add_graph(cluster: ReleaseCluster, name: str) -> list[dict[str, Any]]:
    """Deploys a pipeline with these settings, if the release has them. Returns requests."""
    if not cluster.has_jobs_and_calls:
        return []
    caller = {"name": "caller", "worker": "server:Caller", "calls": {"model": "model"}}
    model = {"name": "model", "worker": "server:Model", "preload": True, "model_files": [{"path": "weights"}]}
    route = {"path": f"/{name}", "stages": ["caller"], "jobs": {"keep": "3h", "parallel": 5}}
    manifest = {"pipeline": name, "timeout": "60s", "stages": [caller, model], "routes": [route]}
    cluster.write(f"{name}/server.py", WORKERS)
    cluster.write(f"{name}/weights/labels", f"labels of {name}")
    cluster.mosectl("deploy", cluster.write(f"{name}/pipeline.yaml", json.dumps(manifest)))
    return [request_to(name, [f"labels of {name}"])]
