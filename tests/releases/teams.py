"""Stores what 0.2.0 has added, in the name of a team: secrets, scopes, revocations, scaling and model files."""

import contextlib
import json
from collections.abc import Iterator
from typing import Any

from kit import local_hub
from release_cluster import ReleaseCluster
from scenario import request_to

READER = """\
import os
from pathlib import Path

import mosec

class Reader(mosec.Worker):
    def forward(self, data):
        weights = Path(os.environ["MOSEC_MODEL_DIR"], "weights").read_text()
        return [os.environ["HF_TOKEN"], Path(os.environ["FILE"]).read_text(), weights]

class Idle(mosec.Worker):
    def __init__(self, text="default"):
        self.text = text

    def forward(self, data):
        return self.text
"""
REPO = "team/model"
HUB_TOKEN = "token-for-the-hub"


@contextlib.contextmanager
def hub(cluster: ReleaseCluster) -> Iterator[local_hub.Repo]:
    """Serves a private model to the processes that start next. Its commit is the same each time."""
    with local_hub.Server() as storage, local_hub.Server(storage) as server:
        repo = server.repos[REPO] = local_hub.Repo(REPO, token=HUB_TOKEN)
        repo.commit({"weights": b"pinned weights"})
        cluster.env["HF_ENDPOINT"] = server.url
        yield repo


def add_reader(cluster: ReleaseCluster, team: str) -> list[dict[str, Any]]:
    """Deploys a pipeline with model files and secrets, of which one changes afterwards. Returns requests."""
    for name, value in [("hub", HUB_TOKEN), ("file", "first value"), ("deleted", "unused")]:
        cluster.mosectl("secret", "set", f"{team}-{name}", f"--pipelines={team}-*", input=value)
    cluster.mosectl("secret", "delete", f"{team}-deleted")
    env = {"HF_TOKEN": {"secret": f"{team}-hub"}, "FILE": {"secret_file": f"{team}-file"}}
    files = [{"repo": REPO, "include": ["weights*"], "exclude": ["*.old"]}]
    name = f"{team}-reader"
    _deploy(cluster, name, {"worker": "server:Reader", "env": env, "model_files": files}, keys="required")
    cluster.mosectl("secret", "set", f"{team}-file", input="second value")
    own, other = (
        "Bearer " + cluster.mosectl("key", "create", f"--name={scope}", f"--pipelines={scope}")
        for scope in [name, f"{team}-idle"]
    )
    response = [HUB_TOKEN, "first value", "pinned weights"]
    return [request_to(name, response, authorization=own), request_to(name, None, 403, authorization=other)]


def add_idle(cluster: ReleaseCluster, team: str) -> None:
    """Deploys a pipeline that scales, and waits until it has stopped."""
    stage = {"worker": "server:Idle", "args": {"text": "awake"}, "max_replicas": 2, "target_load": "55%"}
    _deploy(cluster, f"{team}-idle", stage, idle_timeout="1s", max_start_wait="100s", priority=3)
    wait_until_stopped(cluster, team)


def wait_until_stopped(cluster: ReleaseCluster, team: str) -> None:
    cluster.wait("the stop", lambda: cluster.json("describe", f"{team}-idle")["revisions"][0]["activity"] == "stopped")


def add_users(cluster: ReleaseCluster, team: str) -> dict[str, str]:
    """Adds two limited deployers, and revokes one. Returns their certificates."""
    names = [f"{team}-limited", f"{team}-revoked"]
    for name in names:
        token = cluster.mosectl("token", "create", "--role=deployer", f"--name={name}", f"--pipelines={team}-*")
        flags = [f"--control-plane={cluster.control_plane}", f"--name={name}", f"--token={token}"]
        cluster.run("mosectl", "login", *flags, env={"XDG_CONFIG_HOME": cluster.directory / name})
    cluster.mosectl("revoke", names[1])
    return {name: (cluster.directory / name / "mosec/identity/cert.pem").read_text() for name in names}


def _deploy(cluster: ReleaseCluster, name: str, stage: dict[str, Any], **keys: Any) -> None:
    stages = [{"name": "only", "timeout": "60s", "start_timeout": "5m", **stage}]
    manifest = {"pipeline": name, "stages": stages, "routes": [{"path": f"/{name}"}], **keys}
    cluster.write(f"{name}/server.py", READER)
    cluster.mosectl("deploy", cluster.write(f"{name}/pipeline.yaml", json.dumps(manifest)))
