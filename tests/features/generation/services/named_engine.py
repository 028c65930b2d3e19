"""An engine that tells its name and the request that it has received. Like llama.cpp, it accepts any `model`."""

import asyncio
import hashlib
import json
import os
import uuid
from collections.abc import AsyncIterator

from starlette.applications import Starlette
from starlette.middleware.cors import CORSMiddleware
from starlette.middleware.gzip import GZipMiddleware
from starlette.requests import Request
from starlette.responses import JSONResponse, Response, StreamingResponse
from starlette.routing import Route, WebSocketRoute
from starlette.websockets import WebSocket

NAME = os.environ["NAME"]
STORED: dict[str, dict[str, object]] = {}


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


async def respond(request: Request) -> Response:
    """Stores a response in this process. If the input is a path, a stream ends when this file exists."""
    body = await request.json()
    previous = body.get("previous_response_id")
    if previous and previous not in STORED:
        return Response(status_code=404)
    name = f"resp_{uuid.uuid4().hex}"
    STORED[name] = {"id": name, "previous_response_id": previous, "model": f"{NAME} {os.getpid()}"}

    async def events() -> AsyncIterator[str]:
        yield f"data: {json.dumps({'type': 'response.created', 'response': STORED[name]})}\n\n"
        while body["input"] and not os.path.exists(body["input"]):
            await asyncio.sleep(0.01)

    if body.get("stream"):
        return StreamingResponse(events(), media_type="text/event-stream")
    return JSONResponse(STORED[name])


async def retrieve(request: Request) -> Response:
    found = STORED.get(request.path_params["id"])
    return JSONResponse(found, 200 if found else 404)


async def describe(request: Request) -> Response:
    digest = hashlib.sha256(await request.body()).hexdigest()
    return JSONResponse({"text": NAME, "sha256": digest, "headers": dict(request.headers)})


async def greet(socket: WebSocket) -> None:
    await socket.accept()
    await socket.send_text(NAME)
    await socket.close()


routes = [
    Route("/v1/chat/completions", chat, methods=["POST"]),
    Route("/v1/responses", respond, methods=["POST"]),
    Route("/v1/responses/{id}", retrieve),
    WebSocketRoute("/v1/realtime", greet),
    Route("/{path:path}", describe, methods=["GET", "POST"]),
]
app = GZipMiddleware(CORSMiddleware(Starlette(routes=routes), [f"http://{NAME}"], ["POST"]), minimum_size=1)
