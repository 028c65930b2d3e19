"""Serves the adapters with the multiplexing and the batching of Ray Serve."""

import argparse
import asyncio
import contextlib
import os
import site
import tempfile
import threading
from concurrent.futures import ThreadPoolExecutor
from typing import Any

from counted import MAX_ADAPTERS, REPLICAS, WAIT_MS, CountedModel
from offline import prepare_for_ray


class Loaded:
    """An entry in Ray's cache. Ray calls `__del__` to evict it, and Python calls it again later."""

    def __init__(self, unload: Any) -> None:
        self._pending = [unload]

    def __del__(self) -> None:
        if self._pending:
            self._pending.pop()()


def application(max_ongoing: int, batch_size: int) -> Any:
    from ray import serve
    from starlette.responses import JSONResponse

    class Classify:
        def __init__(self) -> None:
            site.addsitedir(os.environ["MODEL_PACKAGES"])
            self.model = CountedModel()
            # The model has one active adapter. The thread also keeps the event loop free for Ray's router.
            self.submit = ThreadPoolExecutor(1).submit

        @serve.multiplexed(max_num_models_per_replica=MAX_ADAPTERS)  # type: ignore[untyped-decorator]
        async def load(self, tenant: str) -> Loaded:
            await asyncio.wrap_future(self.submit(self.model.load, tenant))
            return Loaded(lambda: self.submit(self.model.unload, tenant))

        @serve.batch(max_batch_size=batch_size, batch_wait_timeout_s=WAIT_MS / 1000)  # type: ignore[untyped-decorator]
        async def classify(self, texts: list[str]) -> Any:
            await self.load(tenant := serve.get_multiplexed_model_id())
            return await asyncio.wrap_future(self.submit(self.model.answer, tenant, texts))

        async def __call__(self, request: Any) -> Any:
            if not serve.get_multiplexed_model_id():  # asks whether the server is ready
                return JSONResponse("")
            return JSONResponse(await self.classify(await request.json()))

    return serve.deployment(num_replicas=REPLICAS, max_ongoing_requests=max_ongoing)(Classify).bind()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--address", required=True)
    parser.add_argument("--port", type=int, required=True)
    # With Ray's default of five, no batch would fill, and tenants would leave their replica.
    parser.add_argument("--max-ongoing", type=int, default=256)
    # Ray divides a batch among the tenants, so it may look at as many requests as our workers do.
    parser.add_argument("--batch-size", type=int, default=256)
    options = parser.parse_args()
    prepare_for_ray()
    os.environ.update(
        RAY_SERVE_THROUGHPUT_OPTIMIZED="1",
        RAY_SERVE_ENABLE_DIRECT_INGRESS="0",  # the proxy routes requests by their model
        RAY_SERVE_PROXY_READY_CHECK_TIMEOUT_S="120",
        RAY_task_events_report_interval_ms="0",
    )
    import ray
    from ray import serve

    with tempfile.TemporaryDirectory(dir="/tmp", ignore_cleanup_errors=True) as logs, contextlib.ExitStack() as cleanup:
        cleanup.callback(ray.shutdown)
        ray.init("local", num_cpus=REPLICAS, include_dashboard=False, log_to_driver=False, _temp_dir=logs)
        quiet = {"log_level": "ERROR", "enable_access_log": False}
        serve.start(http_options={"host": options.address, "port": options.port}, logging_config=quiet)
        serve.run(application(options.max_ongoing, options.batch_size), logging_config=quiet)
        threading.Event().wait()  # Ray turns SIGTERM into SystemExit


if __name__ == "__main__":
    main()
