"""Stores what 0.4.0 has added: settings for existing apps and their clients, replaced keys, and changes of jobs."""

import json
from typing import Any

from jobs.api.client import Client
from release_cluster import ReleaseCluster
from scenario import request_to

ENGINE = """\
import sys
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

class Handler(BaseHTTPRequestHandler):
    def do_GET(self):
        self.rfile.read(int(self.headers.get("content-length", 0)))
        body = f'"app at {self.path}"'.encode()
        self.send_response(200)
        self.send_header("content-length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    do_POST = do_GET

ThreadingHTTPServer(("127.0.0.1", int(sys.argv[1])), Handler).serve_forever()
"""
TOOL = """\
import os
from pathlib import Path

import mosec

class Tool(mosec.Worker):
    def forward(self, data):
        files = Path(os.environ["MOSEC_MODEL_DIR"])
        return [os.access(files / "run", os.X_OK), (files / "empty").is_dir()]
"""
PROTOCOLS = """\
import mosec
from mosec.mixin import TensorMixin

class Tensors(TensorMixin, mosec.Worker):
    inputs = outputs = {"x": ("FP32", [1])}

    def forward(self, tensors):
        return tensors

class Socket(mosec.WebSocketWorker):
    async def forward(self, messages):
        async for message in messages:
            yield message
"""


def add_engine(cluster: ReleaseCluster, name: str, route: str) -> list[dict[str, Any]]:
    """Deploys an engine with sessions at a route that includes `/NAME`. Returns requests."""
    stage = {"name": "app", "engine": "python app.py {port}", "sessions": "header:x-session"}
    cluster.write(f"{name}/app.py", ENGINE)
    _deploy(cluster, {"pipeline": name, "stages": [stage], "routes": [{"path": route, "timeout": "50s"}]})
    return [request_to(name, f"app at /{name}")]


def add_tool(cluster: ReleaseCluster, name: str) -> list[dict[str, Any]]:
    """Deploys a worker with affinity, large requests and file attributes, and replaces its key. Returns requests."""
    cluster.write(f"{name}/server.py", TOOL)
    (cluster.directory / cluster.write(f"{name}/files/run", "#!/bin/sh\n")).chmod(0o755)
    (cluster.directory / name / "files/empty").mkdir()
    stage = {"name": "tool", "worker": "server:Tool", "affinity": "header:x-tenant", "model_files": [{"path": "files"}]}
    settings = {"timeout": "60s", "max_request_size": "65MiB", "keys": "required"}
    _deploy(cluster, {"pipeline": name, "stages": [stage], "routes": [{"path": f"/{name}"}], **settings})
    cluster.mosectl("key", "create", f"--name={name}-old")
    key = cluster.mosectl("key", "create", f"--name={name}-new", f"--jobs-of={name}-old")
    cluster.mosectl("key", "delete", f"{name}-old")
    return [request_to(name, [True, True], authorization=f"Bearer {key}")]


def add_unplaced(cluster: ReleaseCluster, name: str) -> None:
    """Stores the settings that need further packages. The revision fits on no node, so none installs them."""
    stages = [
        {"name": worker.lower(), "worker": f"server:{worker}", "node_selector": {"zone": "none"}}
        for worker in ["Tensors", "Socket"]
    ]
    routes = [
        {"path": f"/v2/models/{name}", "stages": ["tensors"], "protocol": "open_inference"},
        {"path": f"/{name}", "stages": ["socket"]},
    ]
    packages = {"conda": ["ffmpeg"], "requirements": ["numpy", "wsproto"]}
    cluster.write(f"{name}/server.py", PROTOCOLS)
    manifest = _write_manifest(cluster, {"pipeline": name, "stages": stages, "routes": routes, **packages})
    deployment = cluster.start_mosectl("deploy", manifest)

    def is_accepted() -> bool:
        assert "is accepted" in deployment.output, deployment.output
        return True

    cluster.wait(f"the revision of {name}", is_accepted)
    deployment.kill()
    cluster.mosectl("rollout", "abort", name)


def delete_job(cluster: ReleaseCluster, name: str) -> None:
    """Runs a job at `/NAME` and deletes it as an operator, which the audit trail records."""
    client = Client(cluster.url)
    job = client.submit({}, f"/{name}")
    client.result(job)
    cluster.mosectl("jobs", "delete", job.rpartition("/")[2])


def _deploy(cluster: ReleaseCluster, manifest: dict[str, Any]) -> None:
    cluster.mosectl("deploy", _write_manifest(cluster, manifest))


def _write_manifest(cluster: ReleaseCluster, manifest: dict[str, Any]) -> str:
    return cluster.write(f"{manifest['pipeline']}/pipeline.yaml", json.dumps(manifest))
