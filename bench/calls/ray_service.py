"""The application of service.py on Ray Serve, with the settings that its manual gives for high throughput."""

import argparse
import os
from typing import Any

from offline import serve_with_ray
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
    os.environ["RAY_SERVE_USE_GRPC_BY_DEFAULT"] = "0" if options.actor_calls else "1"
    serve_with_ray(lambda: application(options.batches), options.port, replicas=len(AMOUNTS) + 1)


if __name__ == "__main__":
    main()
