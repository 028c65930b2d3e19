"""Starts the two servers of compare.py, each tuned to react quickly."""

import asyncio
import contextlib
import os
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from cluster import running
from load import TIMEOUT_SECONDS, Server
from model import Model
from offline import keep_idle_processes, prepare_for_ray

HERE = Path(__file__).resolve().parent
MIN_REPLICAS = 1
MAX_REPLICAS = 6
RAY_AUTOSCALING = {
    "min_replicas": MIN_REPLICAS,
    "max_replicas": MAX_REPLICAS,
    "target_ongoing_requests": 1,  # a replica serves one request at a time
    "metrics_interval_s": 0.5,
    "look_back_period_s": 3,
    "upscale_delay_s": 1,
    "downscale_delay_s": 60,  # as in the cluster
}
# Further requests wait in Ray's proxy, from which new replicas can take them.
RAY_ONGOING_REQUESTS = 3
# All ports are free, because the benchmark has its own network namespace.
CLUSTER_PORT = 8100
RAY_PORT = 8200


@contextlib.contextmanager
def start_cluster() -> Iterator[Server]:
    with tempfile.TemporaryDirectory() as registry, running(CLUSTER_PORT) as cluster:
        stage = {
            "name": "model",
            "worker": "model:Model",
            "args": {"registry": registry},
            "replicas": MIN_REPLICAS,
            "max_replicas": MAX_REPLICAS,
            "preload": True,
        }
        # Ray Serve has no time limit by default, so the limit of the client applies to both.
        cluster.deploy({"pipeline": "step", "source": HERE, "timeout": f"{TIMEOUT_SECONDS}s", "stages": [stage]})
        yield Server("cluster", f"{cluster.urls[0]}/inference", Path(registry))


class RayModel:
    def __init__(self, registry: str) -> None:
        self._model = Model(registry)

    async def __call__(self, request: Any) -> dict[str, int]:
        return await asyncio.to_thread(self._model.forward, await request.json())


@contextlib.contextmanager
def start_ray() -> Iterator[Server]:
    prepare_for_ray()
    cpus = keep_idle_processes(MAX_REPLICAS, f"ray.serve,{__name__}")
    os.environ.update(
        PYTHONPATH=f"{HERE}:{HERE.parent}/support",  # for these imports
        RAY_SERVE_PROXY_READY_CHECK_TIMEOUT_S="120",  # for the start on a small machine
        RAY_task_events_report_interval_ms="0",  # only the dashboard needs these events
    )
    import ray
    from ray import serve

    with contextlib.ExitStack() as cleanup:
        registry = cleanup.enter_context(tempfile.TemporaryDirectory())
        logs = cleanup.enter_context(tempfile.TemporaryDirectory(ignore_cleanup_errors=True))
        cleanup.callback(ray.shutdown)
        ray.init("local", num_cpus=cpus, include_dashboard=False, log_to_driver=False, _temp_dir=logs)
        serve.start(http_options={"host": "127.0.0.1", "port": RAY_PORT})
        cleanup.callback(serve.shutdown)
        deployment = serve.deployment(autoscaling_config=RAY_AUTOSCALING, max_ongoing_requests=RAY_ONGOING_REQUESTS)
        serve.run(deployment(RayModel).bind(registry))
        yield Server(f"Ray Serve {ray.__version__}", f"http://127.0.0.1:{RAY_PORT}/", Path(registry))
