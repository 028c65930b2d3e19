"""The worker of service/model.py on Ray Serve, with settings for a quick start from zero."""

import argparse
import contextlib
import os
import tempfile
import threading
import time
from typing import Any

from offline import keep_idle_processes, prepare_for_ray

AUTOSCALING = {
    "min_replicas": 0,
    "max_replicas": 1,
    "upscale_delay_s": 0,
    "downscale_delay_s": 1,
    "metrics_interval_s": 0.2,
    "look_back_period_s": 0.5,
}


class Embed:
    def __init__(self, model: str) -> None:
        from sentence_transformers import SentenceTransformer

        start = time.perf_counter()
        self.model = SentenceTransformer(model, device="cpu")
        self.load_seconds = time.perf_counter() - start

    async def __call__(self, request: Any) -> dict[str, object]:
        text, start = await request.json(), time.perf_counter()
        vector = self.model.encode(text).tolist()
        return {"pid": os.getpid(), "vector": vector, "model_seconds": self.load_seconds + time.perf_counter() - start}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("model")
    parser.add_argument("--port", type=int, required=True)
    parser.add_argument("--spares", type=int, default=0, help="idle processes that import the libraries in advance")
    options = parser.parse_args()
    prepare_for_ray()
    os.environ.update(
        RAY_SERVE_CONTROL_LOOP_INTERVAL_S="0.05",
        RAY_SERVE_HANDLE_AUTOSCALING_METRIC_PUSH_INTERVAL_S="0.2",
        RAY_SERVE_REPLICA_AUTOSCALING_METRIC_PUSH_INTERVAL_S="0.2",
        RAY_SERVE_PROXY_READY_CHECK_TIMEOUT_S="120",  # for the start on a small machine
        RAY_task_events_report_interval_ms="0",  # only the dashboard needs these events
    )
    cpus = keep_idle_processes(options.spares, "ray.serve,sentence_transformers") if options.spares else None
    import ray
    from ray import serve

    with tempfile.TemporaryDirectory(dir="/tmp", ignore_cleanup_errors=True) as logs, contextlib.ExitStack() as cleanup:
        cleanup.callback(ray.shutdown)
        ray.init("local", num_cpus=cpus, include_dashboard=False, log_to_driver=False, _temp_dir=logs)
        serve.start(http_options={"host": "127.0.0.1", "port": options.port})
        deployment = serve.deployment(autoscaling_config=AUTOSCALING, graceful_shutdown_wait_loop_s=0.1)
        serve.run(deployment(Embed).bind(options.model))
        print("accepts requests", flush=True)
        threading.Event().wait()  # Ray turns SIGTERM into SystemExit


if __name__ == "__main__":
    main()
