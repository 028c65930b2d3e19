"""A route for each kind of request and result. Most of them describe what they have received."""

import asyncio
import os
import time
from collections.abc import AsyncIterator
from typing import Annotated, Any, Literal

from msgspec import Meta, Struct

from mosec import Context, Response, Server, Upload, Worker
from mosec.mixin import ChatRequest, MsgpackMixin, OpenAIChatMixin


class Address(Struct):
    city: str
    next: "Address | None" = None


class Order(Struct):
    item: Annotated[str, Meta(description='<img src="x" id="markup">')]
    seed: Annotated[int, Meta(ge=0)]
    address: Address
    size: Literal["small", "large"] = "small"
    gift: bool = True
    notes: list[str] = []
    photo: bytes | None = None


class Letter(Struct):
    note: str
    files: list[Upload]


class Query(Struct):
    text: str
    type: str = "text/plain"


class Typed(Worker):
    def forward(self, order: Order) -> Order:
        if order.item == "fail":
            raise RuntimeError("the model has failed")
        return order


class Uploads(Worker):
    def forward(self, letter: Letter) -> list[str]:
        return [letter.note, *(file.data.hex() for file in letter.files)]


class Raw(Worker):
    def deserialize(self, data: bytes) -> bytes:
        return data

    def forward(self, data: bytes) -> bytes:
        return data

    def serialize(self, data: bytes) -> bytes:
        return data


class Packed(MsgpackMixin, Worker):
    def forward(self, data: Any) -> Any:
        return data


class Document(Worker):
    def forward(self, query: Query) -> Response:
        return Response(query.text, content_type=query.type)


class Shout(OpenAIChatMixin, Worker):
    async def forward(self, chat: ChatRequest) -> AsyncIterator[str]:
        for message in chat.messages:
            yield f"({message['content'].upper()})"
        if chat.messages[-1]["content"] == "fail":
            raise RuntimeError("the model has failed")
        if chat.messages[-1]["content"] == "hang":
            try:
                await asyncio.Event().wait()
            finally:
                print("the chat was cancelled", flush=True)


class Slow(Worker):
    def forward(self, data: Any, ctx: Context) -> Any:
        ctx.progress(0.4)
        while not (os.path.exists(data["gate"]) or ctx.cancelled()):
            time.sleep(0.02)
        return data | {"is_job": ctx.job_id is not None}


if __name__ == "__main__":
    server = Server()
    server.append_worker(Typed, route="/typed")
    server.append_worker(Uploads, route="/uploads")
    server.append_worker(Raw, route="/raw", models=["no-chat"])
    server.append_worker(Packed, route="/packed")
    server.append_worker(Document, route="/document", methods=["GET"])
    server.append_worker(Shout, route="/v1/chat/completions", models=["shout", "yell"])
    server.append_worker(Slow, route="/slow", jobs=True)
    server.run()
