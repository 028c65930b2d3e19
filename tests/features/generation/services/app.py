"""An ordinary FastAPI app."""

import asyncio
import hashlib
import json
from typing import Any

from counting import count, occupy_gpu, replica
from fastapi import FastAPI, UploadFile, WebSocket
from fastapi.responses import HTMLResponse, StreamingResponse

occupy_gpu()
app = FastAPI()


@app.get("/page")
async def page() -> HTMLResponse:
    return HTMLResponse("<title>app</title>")


@app.post("/v1/chat/completions")
async def chat(request: dict[str, Any]) -> StreamingResponse:
    events = (f"data: {json.dumps(chunk)}\n\n" async for chunk in count(request))
    return StreamingResponse(events, media_type="text/event-stream")


@app.post("/upload")
def upload(file: UploadFile) -> dict[str, Any]:
    return {"size": file.size, "sha256": hashlib.file_digest(file.file, "sha256").hexdigest()}


@app.post("/hang")
async def hang() -> None:
    """Reads nothing of the body, and never responds."""
    await asyncio.Event().wait()


@app.websocket("/echo")
async def echo(socket: WebSocket) -> None:
    await socket.accept(headers=[(b"x-replica", replica().encode())])
    while (message := await socket.receive())["type"] == "websocket.receive":
        await socket.send(message | {"type": "websocket.send"})
