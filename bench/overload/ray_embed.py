"""Serves the model of embed_peers.py with Ray Serve."""

import argparse
import asyncio
import contextlib
import os
import site
import tempfile
import threading
from typing import Any

from offline import prepare_for_ray


def create_app(model: str, batch_size: int, queue_limit: int) -> Any:
    from ray import serve

    class Embed:
        def __init__(self) -> None:
            site.addsitedir(os.environ["MODEL_PACKAGES"])
            from sentence_transformers import SentenceTransformer

            self.model = SentenceTransformer(model)

        @serve.batch(max_batch_size=batch_size, batch_wait_timeout_s=0.01)  # type: ignore[untyped-decorator]
        async def embed(self, texts: list[str]) -> Any:
            # The event loop stays free, so that Ray can cancel the requests of clients that have left.
            return (await asyncio.to_thread(self.model.encode, texts)).tolist()

        async def __call__(self, request: Any) -> Any:
            from starlette.responses import JSONResponse

            [text] = await request.json()
            return JSONResponse([await self.embed(text)])

    # With the default of 5 ongoing requests, no batch would fill.
    return serve.deployment(max_ongoing_requests=2 * batch_size, max_queued_requests=queue_limit)(Embed).bind()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("model")
    parser.add_argument("--address", required=True)
    parser.add_argument("--port", type=int, required=True)
    parser.add_argument("--max-queued-requests", type=int, default=-1)
    options = parser.parse_args()
    prepare_for_ray()
    os.environ.update(RAY_SERVE_PROXY_READY_CHECK_TIMEOUT_S="120", RAY_task_events_report_interval_ms="0")
    import ray
    from ray import serve

    with tempfile.TemporaryDirectory(dir="/tmp", ignore_cleanup_errors=True) as logs, contextlib.ExitStack() as cleanup:
        cleanup.callback(ray.shutdown)
        ray.init("local", include_dashboard=False, log_to_driver=False, _temp_dir=logs)
        quiet = {"log_level": "ERROR", "enable_access_log": False}
        serve.start(http_options={"host": options.address, "port": options.port}, logging_config=quiet)
        app = create_app(options.model, int(os.environ["BATCH_SIZE"]), options.max_queued_requests)
        serve.run(app, logging_config=quiet)
        threading.Event().wait()  # Ray turns SIGTERM into SystemExit


if __name__ == "__main__":
    main()
