"""The shape `chain` on Ray Serve: one replica of a first stage passes each request to the replicas of a model."""

import argparse
import asyncio
from typing import Any

from offline import serve_with_ray
from shapes import SECONDS

# The default lets five requests wait at a busy replica while others are idle.
MAX_REQUESTS = {"one-request": 1, "two-requests": 2}
FORMS = ("defaults", *MAX_REQUESTS, "capacity-queue")


def routing(form: str) -> dict[str, Any]:
    """Returns the options of the model's deployment."""
    from ray.serve.config import DeploymentActorConfig, RequestRouterConfig

    if form == "defaults":
        return {}
    if form in MAX_REQUESTS:
        # If both replicas that the router has drawn are full, it pauses, by default for up to 500 ms. With much shorter
        # pauses than these, its probes use up the processors.
        router = RequestRouterConfig(max_backoff_s=0.05)
        return {"max_ongoing_requests": MAX_REQUESTS[form], "request_router_config": router}
    queue = DeploymentActorConfig(
        name="queue",
        actor_class="ray.serve.experimental.capacity_queue:CapacityQueue",
        init_kwargs={"acquire_timeout_s": 10, "token_ttl_s": 5},
        actor_options={"num_cpus": 0},
    )
    router = RequestRouterConfig(
        request_router_class="ray.serve.experimental.capacity_queue_router:CapacityQueueRouter",
        request_router_kwargs={"capacity_queue_actor_name": queue.name},
    )
    return {"max_ongoing_requests": 1, "deployment_actors": [queue], "request_router_config": router}


def application(form: str, replicas: int) -> Any:
    from ray import serve
    from starlette.responses import JSONResponse

    class Model:
        """Runs one request at a time. Its event loop stays free, because it also answers the router's probes."""

        def __init__(self, seconds: float) -> None:
            self.seconds = seconds
            self.device = asyncio.Lock()

        async def __call__(self, item: dict[str, Any]) -> dict[str, Any]:
            async with self.device:
                await asyncio.sleep(self.seconds * item["work"])
            return item

    class First:
        def __init__(self, model: Any) -> None:
            self.model = model

        async def __call__(self, request: Any) -> Any:
            return JSONResponse(await self.model.remote(await request.json()))

    quiet = {"enable_access_log": False}
    model = serve.deployment(Model, num_replicas=replicas, logging_config=quiet, **routing(form))
    # With the default, only five requests would reach the model at once.
    return serve.deployment(First, max_ongoing_requests=10_000, logging_config=quiet).bind(model.bind(SECONDS))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--port", type=int, required=True)
    parser.add_argument("--replicas", type=int, required=True)
    parser.add_argument("--form", choices=FORMS, required=True)
    options = parser.parse_args()
    serve_with_ray(lambda: application(options.form, options.replicas), options.port, replicas=options.replicas + 1)


if __name__ == "__main__":
    main()
