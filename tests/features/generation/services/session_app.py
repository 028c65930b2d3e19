"""An app that keeps its sessions in memory, and hands out their IDs in several ways."""

import asyncio
import os
import uuid

from starlette.applications import Starlette
from starlette.middleware.gzip import GZipMiddleware
from starlette.requests import Request
from starlette.responses import JSONResponse, Response
from starlette.routing import Route, WebSocketRoute
from starlette.websockets import WebSocket

SESSIONS: set[str] = set()
PROCESS = {"pid": os.getpid(), "name": os.environ.get("NAME")}


async def begin(request: Request) -> Response:
    SESSIONS.add(name := str(uuid.uuid4()))
    if "events" in request.query_params:
        return Response(f"event: endpoint\r\ndata: /use?task_id={name}\r\n\r\n", media_type="text/event-stream")
    if "accepted" in request.query_params:
        return JSONResponse({"task_id": name, "url": f"/use/{name}"}, 202, {"location": f"/field/use/{name}?a=1"})
    links = {"status_url": f"/field/use/{name}", "file": f"https://storage.invalid/field/{name}"}
    return JSONResponse(PROCESS | links | {"task_id": name}, headers={"mcp-session-id": name})


async def use(request: Request) -> Response:
    """Responds with 409 if the session is unknown. Waits for the file in `until`. `DELETE` ends the session."""
    fields = {**request.path_params, **request.query_params, **(await request.json() if await request.body() else {})}
    while not os.path.exists(fields.get("until", "/")):
        await asyncio.sleep(0.01)
    name = fields.get("task_id") or request.headers.get("mcp-session-id")
    status = 200 if name in SESSIONS else 409
    if request.method == "DELETE":
        SESSIONS.discard(str(name))
    return JSONResponse(PROCESS, status)


async def watch(socket: WebSocket) -> None:
    await socket.accept()
    await socket.send_json(socket.path_params["task_id"] in SESSIONS)
    await socket.receive()


async def describe(request: Request) -> Response:
    fails = request.query_params.get("broken") == str(os.getpid())
    return JSONResponse(PROCESS | {"path": request.url.path}, 500 if fails else 200)


routes = [
    Route("/begin", begin, methods=["GET", "POST"]),
    Route("/use", use, methods=["GET", "POST", "DELETE"]),
    Route("/use/{task_id}", use),
    WebSocketRoute("/{task_id:path}", watch),
    Route("/{path:path}", describe, methods=["GET", "POST", "DELETE"]),
]
app = GZipMiddleware(Starlette(routes=routes), minimum_size=1)
