"""An engine that does the same as the callees in stages.py."""

import json
from collections.abc import AsyncIterator

from stages import REVISION, hold
from starlette.applications import Starlette
from starlette.requests import Request
from starlette.responses import JSONResponse, Response, StreamingResponse
from starlette.routing import Route


async def add(request: Request) -> Response:
    item = await request.json()
    await hold(item.get("hold"))
    result = {"n": item["n"] + 1, "revision": REVISION}

    async def events() -> AsyncIterator[str]:
        yield f"data: {json.dumps(result)}\n\n"
        await hold(item["hold_stream"])

    if "hold_stream" in item:
        return StreamingResponse(events(), media_type="text/event-stream")
    return JSONResponse(result)


app = Starlette(routes=[Route("/health", Response()), Route("/{path:path}", add, methods=["POST"])])
