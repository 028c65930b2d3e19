"""Writes the responses of OpenAI's chat completions."""

import os
import time
from collections import defaultdict
from dataclasses import dataclass, field
from typing import Any

from mosec._responses.complete import EVENT_STREAM, JSON, json_text
from mosec._responses.reply import Reply
from mosec.errors import EncodingError, ServerError
from mosec.mixin._apis.chat_request import ChatRequest
from mosec.mixin._apis.fields import OBJECT, TEXT, Json, list_of, one_of, record
from mosec.mixin._apis.stops import StopFilter

_REASONS = ("stop", "length", "tool_calls", "content_filter")
# Texts of a message besides its content. Engines have two names for the reasoning.
_OTHER_TEXTS = ("reasoning", "reasoning_content", "refusal")
_CHOICE = record("message", "finish_reason", message=OBJECT, finish_reason=one_of(*_REASONS))
SCHEMA = record("id", "model", "choices", "usage", id=TEXT, model=TEXT, choices=list_of(_CHOICE), usage=OBJECT)


@dataclass
class ToolCall:
    """Asks the client to call one of its tools. Yield it like a text."""

    name: str
    #: A dictionary, or its JSON.
    arguments: Json | str = field(default_factory=dict)
    #: By default, a random one.
    id: str | None = None


@dataclass
class _ToolCall:
    """A tool call, which an engine sends in fragments."""

    index: int
    id: str
    name: str = ""
    arguments: list[str] = field(default_factory=list)

    def to_json(self) -> Json:
        function = {"name": self.name, "arguments": "".join(self.arguments)}
        return {"id": self.id, "type": "function", "function": function}


class ChatReply(Reply):
    """Converts each part to deltas. Sends them as chunks, or joins them to one message."""

    request: ChatRequest
    last_event = "[DONE]"

    def __init__(self, request: ChatRequest, is_stream: bool) -> None:
        self.request, self.is_stream = request, is_stream
        self.mime = EVENT_STREAM if is_stream else JSON
        self._head = {
            "id": f"chatcmpl-{os.urandom(12).hex()}",
            "object": "chat.completion.chunk" if is_stream else "chat.completion",
            "created": int(time.time()),
            "model": request.model,
        }
        self._has_begun = False
        self._stops: StopFilter | None = None
        self._texts: defaultdict[str, list[str]] = defaultdict(list)
        self._calls: dict[object, _ToolCall] = {}
        self._pieces = self._empty_pieces = 0
        #: The reason for which this object has ended the answer, and that of the last model that was passed on.
        self._own_reason: str | None = None
        self._passed_reason: str | None = None
        #: The usage of each response that was passed on, by its ID. Empty until it is known.
        self._usages: dict[object, Json] = {}

    def add(self, part: Any) -> list[Any]:
        if hasattr(part, "model_dump"):  # an object of the package `openai`
            part = part.model_dump(exclude_none=True)
        if isinstance(part, str):
            return self._send(self._add_text(part))
        if isinstance(part, list):  # the result of a call that has waited for a stream
            return [chunk for each in part if not self.is_complete for chunk in self.add(each)]
        if isinstance(part, ToolCall):
            self._pieces += 1
            if not self.request.parallel_tool_calls:
                self._complete("tool_calls")
            function = {"name": part.name, "arguments": part.arguments or "{}"}
            return self._send(self._add_call(object(), {"id": part.id, "function": function}))
        if isinstance(part, dict) and (error := part.get("error")):
            raise ServerError(error.get("message", error) if isinstance(error, dict) else error)
        if isinstance(part, dict) and ("choices" in part or "usage" in part):
            return self._send(self._pass_on(part))
        raise EncodingError(f"expected a text, a ToolCall or a chunk of another model, found {type(part).__name__}")

    def end(self) -> list[Any]:
        chunks = self._send(self._held_text())
        usage = self._usage()
        reason = self._finish_reason(usage["completion_tokens"])
        if not self.is_stream:
            return [self._with_choice(message=self._message(), finish_reason=reason) | {"usage": usage}]
        chunks += self._begin()
        last = self._with_choice(delta={}, finish_reason=reason)
        if self.request.body.get("stream_options", {}).get("include_usage"):
            return [*chunks, last, self._head | {"choices": [], "usage": usage}]
        # The gateway needs the usage, but this client may expect a choice in each chunk.
        return [*chunks, last | {"usage": usage}]

    def _add_text(self, text: str) -> list[Json]:
        if not text:
            self._empty_pieces += 1
            return []
        is_estimated = self.request.completion_tokens is None and not self._usages
        if is_estimated and self.request.max_tokens and self._pieces >= self.request.max_tokens:
            self._complete("length")
            return []
        self._pieces += 1
        return self._until_stop(text)

    def _until_stop(self, text: str) -> list[Json]:
        self._stops = self._stops or StopFilter(self.request.stop)  # only now, because the worker may add sequences
        text = self._stops.add(text)
        if self._stops.has_stopped:
            self._complete("stop")
        return [{"content": text}] if text else []

    def _held_text(self) -> list[Json]:
        return [{"content": text}] if self._stops and (text := self._stops.flush()) else []

    def _add_call(self, key: object, fragment: Json) -> list[Json]:
        """Adds a tool call, or continues the one with the same key."""
        function = fragment.get("function") or {}
        name, arguments = function.get("name") or "", function.get("arguments")
        if not isinstance(arguments, str):
            arguments = "" if arguments is None else json_text(arguments)
        if call := self._calls.get(key):
            # Clients join all fields of the fragments, so none may be repeated.
            delta = {"function": {"arguments": arguments} | ({} if call.name else {"name": name})}
            call.name = call.name or name
            call.arguments.append(arguments)
        else:
            call_id = fragment.get("id") or f"call_{os.urandom(12).hex()}"
            call = self._calls[key] = _ToolCall(len(self._calls), call_id, name, [arguments])
            delta = call.to_json()
        return [*self._held_text(), {"tool_calls": [{"index": call.index} | delta]}]

    def _pass_on(self, chunk: Json) -> list[Json]:
        """Reads a chunk or a whole response of another model, for a chat or a plain prompt."""
        source = chunk.get("id")
        self._usages[source] = chunk.get("usage") or self._usages.get(source, {})
        choice = (chunk.get("choices") or [{}])[0]
        if choice.get("finish_reason") in _REASONS:
            self._passed_reason = choice["finish_reason"]
        message = choice.get("delta") or choice.get("message") or {"content": choice.get("text")}
        deltas = [{name: message[name]} for name in _OTHER_TEXTS if message.get(name)]
        self._pieces += bool(deltas or message.get("content") or message.get("tool_calls"))
        deltas += self._until_stop(message.get("content") or "")
        if not self.is_complete:
            for fragment in message.get("tool_calls") or ():
                deltas += self._add_call((source, fragment.get("index", object())), fragment)
        return deltas

    def _complete(self, reason: str) -> None:
        self.is_complete, self._own_reason = True, reason

    def _send(self, deltas: list[Json]) -> list[Json]:
        if self.is_stream and deltas:
            return [*self._begin(), *(self._with_choice(delta=delta) for delta in deltas)]
        for delta in deltas:
            for name in delta.keys() - {"tool_calls"}:
                self._texts[name].append(delta[name])
        return []

    def _begin(self) -> list[Json]:
        """Returns the first chunk once. It waits for content, because an error has its own status until then."""
        had_begun, self._has_begun = self._has_begun, True
        return [] if had_begun else [self._with_choice(delta={"role": "assistant", "content": ""})]

    def _with_choice(self, **choice: Any) -> Json:
        return self._head | {"choices": [{"index": 0, "finish_reason": None} | choice]}

    def _message(self) -> Json:
        message: Json = {"role": "assistant", "content": ""}
        if self._calls:
            message |= {"content": None, "tool_calls": [call.to_json() for call in self._calls.values()]}
        return message | {name: "".join(pieces) for name, pieces in self._texts.items()}

    def _usage(self) -> Json:
        """Prefers the numbers of the worker, then those of other models, and then the number of pieces."""
        passed = [usage for usage in self._usages.values() if usage]
        read, written = self.request.prompt_tokens, self.request.completion_tokens
        if read is None:
            read = sum(usage.get("prompt_tokens") or 0 for usage in passed)
        if written is None and passed:
            written = sum(usage.get("completion_tokens") or 0 for usage in passed)
        if written is None:
            pieces = self._pieces + self._empty_pieces
            written = min(pieces, self.request.max_tokens or pieces)
        details = passed[0] if len(passed) == 1 else {}
        return details | {"prompt_tokens": read, "completion_tokens": written, "total_tokens": read + written}

    def _finish_reason(self, written: int) -> str:
        limit = self.request.max_tokens
        default = "length" if limit and written >= limit and not self._calls else "stop"
        reason = self._own_reason or self.request.finish_reason or self._passed_reason or default
        if reason not in _REASONS:
            raise EncodingError(f"expected one of {_REASONS} as `finish_reason` of a chat, found {reason!r:.50}")
        return "tool_calls" if reason == "stop" and self._calls else reason
