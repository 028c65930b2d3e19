"""Starts consoles and pipelines, and lists the paths of the API."""

from pathlib import Path
from typing import Any

from kit import Cluster
from kit.console import LINK, ConsoleApi

CLUSTER_READS = ["session", "overview", "gpus", "samples", "status", "nodes/agent-1", "whoami", "keys", "audit"]
NODE_ACTIONS = ["nodes/agent-1/drain", "nodes/agent-1/uncordon"]
# Each action accepts this body.
BODY = {"revision": 1, "weight": 50, "replicas": {"talk": 2}}


def pipeline_reads(name: str) -> list[str]:
    return [f"pipelines/{name}", f"pipelines/{name}/scaling", f"logs?pipeline={name}", f"pipelines/{name}/samples"]


def pipeline_actions(name: str) -> list[str]:
    return [f"pipelines/{name}/{action}" for action in ("scale", "promote", "abort", "weight", "restart", "rollback")]


def start_console(cluster: Cluster, *flags: object) -> ConsoleApi:
    process = cluster.start_mosectl("console", *flags)
    process.wait_until(lambda: LINK.search(process.output), "the link of the console")
    return ConsoleApi(process.output)


def manifest(name: str, **stage: object) -> dict[str, Any]:
    return {
        "pipeline": name,
        "source": Path(__file__).parent / "service",
        "timeout": "60s",
        "stages": [{"name": "talk", "worker": "talker:Talker", **stage}],
        "routes": [{"path": f"/{name}", "stages": ["talk"]}],
    }
