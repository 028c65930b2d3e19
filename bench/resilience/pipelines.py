"""Manifests for the workers in `service`. Each pipeline serves the path `/NAME`."""

from pathlib import Path
from typing import Any

Manifest = dict[str, Any]

# Pipelines that start on demand. The soak has one GPU less than they need.
MODELS = ("model-a", "model-b", "model-c")


def manifest(name: str, version: int = 0, stages: int = 1, worker: str = "Sign", **settings: object) -> Manifest:
    """Returns a pipeline of equal stages with these `settings`. Its timeouts outlast a pause on a busy machine."""
    stage = {"worker": f"workers:{worker}", "timeout": "60s", "env": {"SIGNATURE": f"{name} {version}"}, **settings}
    return {
        "pipeline": name,
        "source": Path(__file__).resolve().with_name("service"),
        "timeout": "60s",
        "stages": [{"name": f"stage-{index}", **stage} for index in range(stages)],
        "routes": [{"path": f"/{name}"}],
    }


def soak_pipelines(version: int) -> dict[str, Manifest]:
    """Returns the pipelines that must serve during the whole soak, by name."""
    on_demand = {"idle_timeout": "20s", "max_start_wait": "100s"}
    pipelines = [
        manifest("chain", version, stages=2, replicas=2),
        manifest("stream", version, worker="Count", replicas=2, max_concurrency=16),
        manifest("secret", env={"SIGNATURE": {"secret": "signature"}}),
        *(manifest(name, version, gpus=1) | on_demand for name in MODELS),
    ]
    return {pipeline["pipeline"]: pipeline for pipeline in pipelines}
