"""An engine that tells its name and the request that it has received. Like llama.cpp, it accepts any `model`."""

import hashlib
import json
import os

from starlette.applications import Starlette
from starlette.middleware.gzip import GZipMiddleware
from starlette.requests import Request
from starlette.responses import JSONResponse, Response, StreamingResponse
from starlette.routing import Route, WebSocketRoute
from starlette.websockets import WebSocket

NAME = os.environ["NAME"]


async def chat(request: Request) -> Response:
    """Repeats the last message. A stream has one byte in each chunk."""
    body = await request.json()
    text = body["messages"][-1]["content"]
    usage = {"prompt_tokens": len(text), "completion_tokens": len(text.split())}
    if not body.get("stream"):
        return JSONResponse({"model": NAME, "usage": usage, "choices": [{"message": {"content": text}}]})
    events = [{"model": NAME, "choices": [{"delta": {"content": text}}], "usage": None}]
    events += [{"choices": [], "usage": usage}] if "stream_options" in body else []
    stream = "".join(f"data: {json.dumps(event)}\n\n" for event in events)
    return StreamingResponse(iter(stream), media_type="text/event-stream")


async def describe(request: Request) -> Response:
    digest = hashlib.sha256(await request.body()).hexdigest()
    return JSONResponse({"text": NAME, "sha256": digest, "headers": dict(request.headers)})


async def greet(socket: WebSocket) -> None:
    await socket.accept()
    await socket.send_text(NAME)
    await socket.close()


routes = [
    Route("/v1/chat/completions", chat, methods=["POST"]),
    WebSocketRoute("/v1/realtime", greet),
    Route("/{path:path}", describe, methods=["GET", "POST"]),
]
app = GZipMiddleware(Starlette(routes=routes), minimum_size=1)
