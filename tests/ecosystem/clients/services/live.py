"""WebSockets without models, and the page of examples/speech."""

import json
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

from mosec import Response, Server, WebSocketWorker, Worker

PAGE = Path(__file__).parents[4] / "examples/speech/captions.html"


class Session(WebSocketWorker):
    async def forward(self, messages: AsyncIterator[bytes | str]) -> AsyncIterator[Any]:
        async for message in messages:
            yield {"type": "session.updated", "event_id": "1", "session": json.loads(message)["session"]}


class Listen(WebSocketWorker):
    """Confirms a part of the first connection's audio, and fails. Checks that the next one sends the rest."""

    rest = b""

    async def forward(self, messages: AsyncIterator[bytes | str]) -> AsyncIterator[Any]:
        audio = b""
        async for message in messages:
            if isinstance(message, str):
                yield {"size": len(audio), "text": "complete" if audio.startswith(self.rest) else "different"}
                return
            audio += message
            yield {"draft": "<b>again</b>" if self.rest else ""}
            if not self.rest and any(audio[5000:]):  # the microphone of Chromium beeps
                self.rest = audio[5000:]
                yield {"size": 5000, "text": "<img src=x>"}
                raise RuntimeError("a planned failure")


class Page(Worker):
    def forward(self, data: Any) -> Response:
        return Response(PAGE.read_bytes(), content_type="text/html")


if __name__ == "__main__":
    server = Server()
    server.append_worker(Session, route="/v1/realtime")
    server.append_worker(Listen, route="/listen")
    server.append_worker(Page, route="/captions", methods=["GET"], public=True)
    server.run()
