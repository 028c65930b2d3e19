"""The application of service.py on Ray Serve, with the settings that its manual gives for high throughput."""

import argparse
import contextlib
import os
import tempfile
import threading
from typing import Any

from offline import prepare_for_ray
from patterns import AMOUNTS, MAX_BATCH_SIZE, respond


def application(batches: bool) -> Any:
    from ray import serve
    from starlette.responses import JSONResponse

    class Add:
        def __init__(self, amount: int) -> None:
            self.amount = amount

        async def __call__(self, number: Any) -> Any:
            return number + self.amount

    class AddInBatches(Add):
        @serve.batch(max_batch_size=MAX_BATCH_SIZE, batch_wait_timeout_s=0)  # type: ignore[untyped-decorator]
        async def __call__(self, numbers: list[int]) -> list[int]:
            return [number + self.amount for number in numbers]

    class Caller:
        def __init__(self, *handles: Any) -> None:
            self.callees = [handle.remote for handle in handles]

        async def __call__(self, request: Any) -> Any:
            return JSONResponse(await respond(await request.json(), self.callees))

    # With the default of five ongoing requests, calls would wait in the router.
    deployment = serve.deployment(max_ongoing_requests=10_000, logging_config={"enable_access_log": False})
    add = deployment(AddInBatches if batches else Add)
    callees = [add.options(name=name).bind(amount) for name, amount in AMOUNTS.items()]
    return deployment(Caller).bind(*callees)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--port", type=int, required=True)
    parser.add_argument("--batches", action="store_true", help="use serve.batch in the callees")
    parser.add_argument("--actor-calls", action="store_true", help="send calls through Ray Core instead of gRPC")
    options = parser.parse_args()
    prepare_for_ray()
    os.environ.update(
        RAY_SERVE_THROUGHPUT_OPTIMIZED="1",
        RAY_SERVE_ENABLE_HA_PROXY="1",
        RAY_SERVE_USE_GRPC_BY_DEFAULT="0" if options.actor_calls else "1",
        RAY_SERVE_PROXY_READY_CHECK_TIMEOUT_S="60",  # for the start on a small machine
        RAY_task_events_report_interval_ms="0",  # only the dashboard needs these events
    )
    import ray
    from ray import serve

    with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as logs, contextlib.ExitStack() as cleanup:
        cleanup.callback(ray.shutdown)
        # Each replica reserves one processor.
        ray.init("local", num_cpus=len(AMOUNTS) + 1, include_dashboard=False, log_to_driver=False, _temp_dir=logs)
        serve.start(http_options={"host": "127.0.0.1", "port": options.port})
        serve.run(application(options.batches))
        threading.Event().wait()  # Ray turns SIGTERM into SystemExit


if __name__ == "__main__":
    main()
