"""Defines `OpenAIChatMixin`."""

from typing import Any

from mosec._responses.complete import EVENT_STREAM, JSON
from mosec.mixin._apis import chat_reply, chat_request
from mosec.mixin._apis.base import ReplyMixin
from mosec.mixin._apis.fields import TEXT


class OpenAIChatMixin(ReplyMixin):
    """Serves chat completions to the clients of OpenAI's API.

    `forward`, or `start` of a `StepWorker`, gets a `ChatRequest`. Each part of the answer is a text, a `ToolCall`, or a
    chunk of another model with this API.
    """

    resp_mime_type = EVENT_STREAM

    _mosec_features = chat_request.FEATURES
    _mosec_route = "/v1/chat/completions"
    _mosec_schemas: Any = {JSON: chat_request.SCHEMA}, {JSON: chat_reply.SCHEMA, EVENT_STREAM: TEXT}

    def _mosec_reply(self, data: Any, may_stream: bool) -> chat_reply.ChatReply:
        if isinstance(data, chat_request.ChatRequest):  # a caller passes on its own chat
            data = data.to_request(**data.extra_body)
        chat = chat_request.read_chat(data, self.supports)
        return chat_reply.ChatReply(chat, may_stream and chat.body.get("stream", False))
