"""The service of services/upload.py on Ray Serve, with the settings that its manual gives for high throughput."""

import argparse
from typing import Any

from offline import serve_with_ray


def application() -> Any:
    from ray import serve
    from starlette.responses import JSONResponse

    class Length:
        async def __call__(self, request: Any) -> Any:
            data = await request.body()
            return JSONResponse([len(data), data[-1]])

    return serve.deployment(max_ongoing_requests=10_000, logging_config={"enable_access_log": False})(Length).bind()


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--port", type=int, required=True)
    serve_with_ray(application, parser.parse_args().port, replicas=1)
