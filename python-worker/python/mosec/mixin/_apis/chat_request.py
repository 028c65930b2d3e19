"""Reads the requests of OpenAI's chat completions."""

import contextlib
import json
from collections.abc import Collection
from dataclasses import dataclass, field
from functools import cached_property
from typing import Any

from mosec.errors import ClientError
from mosec.mixin._apis import fields
from mosec.mixin._apis.fields import COUNT, FLAG, OBJECT, TEXT, Json, list_of, number, one_of, or_text, record

_MEDIA = ("image_url", "input_audio", "file")
FEATURES = ("tools", "response_format", "logit_bias", *_MEDIA)

_MESSAGE = record(
    "role",
    role=one_of("system", "developer", "user", "assistant", "tool"),
    content=or_text(list_of(or_text(record("type", type=TEXT)))),
    tool_calls=list_of(record("function", id=TEXT, function=record("name", name=TEXT, arguments=or_text(OBJECT)))),
    tool_call_id=TEXT,
)
# Each piece of an answer is compared with each stop sequence, so their number and length are limited.
_STOP = TEXT | {"maxLength": 256}
# Fields that become attributes of the same name.
_OPTIONS = {
    "max_tokens": COUNT,
    "temperature": number(0, 2),
    "top_p": number(0, 1),
    "frequency_penalty": number(-2, 2),
    "presence_penalty": number(-2, 2),
    "seed": {"type": "integer"},
    "stop": or_text(_STOP | list_of(_STOP) | {"maxItems": 32}),
    "tools": list_of(record("type", "function", type=one_of("function"), function=record("name", name=TEXT))),
    "tool_choice": or_text(OBJECT),
    "parallel_tool_calls": FLAG,
    "response_format": record("type", type=one_of("text", "json_object", "json_schema")),
    "logit_bias": OBJECT,
}
SCHEMA = record(
    "messages",
    messages=list_of(_MESSAGE) | {"minItems": 1},
    model=TEXT,
    stream=FLAG,
    stream_options=record(include_usage=FLAG),
    max_completion_tokens=COUNT,
    **_OPTIONS,
) | {"examples": [{"messages": [{"role": "user", "content": "Hello"}]}]}
# Fields that a response must not ignore, each with the value that asks for nothing.
_NEUTRAL_VALUES = {
    "tools": [],
    "response_format": {"type": "text"},
    "logit_bias": {},
    "n": 1,
    "logprobs": False,
    "top_logprobs": 0,
    "modalities": ["text"],
    "functions": [],
    "audio": None,
    "web_search_options": None,
}
# OpenAI's other options, except those that choose the price or the storage in the account of the worker's author.
_PASSED_ON = (
    *("reasoning_effort", "verbosity", "prediction", "user", "safety_identifier"),
    *("prompt_cache_key", "prompt_cache_options", "moderation"),
)
_KNOWN = {*SCHEMA["properties"], *_NEUTRAL_VALUES, *_PASSED_ON, "function_call"}


@dataclass
class ChatRequest:
    """A chat and its options. Options that the client has not set have the defaults of OpenAI."""

    #: Each has a `role` and a `content`, which is a text unless it has media.
    messages: list[Json]
    model: str = ""
    max_tokens: int | None = None
    temperature: float = 1.0
    top_p: float = 1.0
    frequency_penalty: float = 0.0
    presence_penalty: float = 0.0
    seed: int | None = None
    stop: list[str] = field(default_factory=list)
    tools: list[Json] | None = None
    tool_choice: str | Json = "auto"
    parallel_tool_calls: bool = True
    response_format: Json | None = None
    logit_bias: Json | None = None
    #: All fields that the client has set, including unknown ones.
    body: Json = field(default_factory=dict, repr=False)
    #: The worker can set these three for the response.
    prompt_tokens: int | None = None
    completion_tokens: int | None = None
    finish_reason: str | None = None

    @property
    def template_messages(self) -> list[Json]:
        """`messages` for `apply_chat_template`: the `arguments` of each tool call are a dictionary, not JSON text.

        Raises `ValidationError` if they are not a JSON object.
        """
        return [_for_template(message, f"messages[{index}]") for index, message in enumerate(self.messages)]

    @cached_property
    def extra_body(self) -> Json:
        """The client's other fields, such as `top_k` and `service_tier`. `to_request` accepts them as keywords."""
        return {name: value for name, value in self.body.items() if name not in _KNOWN}

    def fit(self, prompt_tokens: int, context: int) -> int:
        """Sets `prompt_tokens`, and limits `max_tokens` to the rest of the model's context. Returns `max_tokens`.

        Raises `ClientError` if the prompt leaves no room for an answer.
        """
        if prompt_tokens >= context:
            # LiteLLM recognizes this error by its first words, and LangChain by the last one.
            raise ClientError(
                f"this model's maximum context length is {context} tokens, and the messages have {prompt_tokens}: "
                "shorten them (context_length_exceeded)"
            )
        self.prompt_tokens = prompt_tokens
        self.max_tokens = min(self.max_tokens or context, context - prompt_tokens)
        return self.max_tokens

    def to_request(self, /, **changes: Any) -> Json:
        """Returns the body that asks another model for a stream with usage. `changes`: fields to add or replace.

        It has no `model`, and only options that the client or the worker has set, so the other model's defaults apply.
        """
        defaults = ChatRequest([])
        names = [name for name in _OPTIONS if name in self.body or getattr(self, name) != getattr(defaults, name)]
        body = {name: getattr(self, name) for name in ("messages", *names)}
        body |= fields.pick(self.body, *_PASSED_ON) | {"stream": True} | changes
        if body["stream"]:
            body.setdefault("stream_options", {"include_usage": True})
        unused = () if body.get("tools") else ("tools", "tool_choice", "parallel_tool_calls")
        return {name: value for name, value in body.items() if value is not None and name not in unused}


def read_chat(data: Any, supports: Collection[str]) -> ChatRequest:
    """Converts a decoded body. Raises `ValidationError` if it is invalid, or needs more than `supports`."""
    body = fields.read(data, SCHEMA)
    options = {name: value for name, value in body.items() if value != _NEUTRAL_VALUES.get(name)}
    if (choice := options.get("tool_choice", "auto")) == "none":
        options.pop("tools", None)
    elif choice != "auto" and "tools" not in options:
        raise fields.invalid("at least one tool for `tool_choice`", "tools", body.get("tools"))
    for name in _NEUTRAL_VALUES:
        if name in options and name not in supports:
            raise fields.unsupported(name, options[name])
    if isinstance(options.get("stop"), str):
        options["stop"] = [options["stop"]]
    if "max_completion_tokens" in options:
        options["max_tokens"] = options["max_completion_tokens"]
    messages = [_read_message(each, f"messages[{index}]", supports) for index, each in enumerate(body["messages"])]
    return ChatRequest(messages, body=body, **fields.pick(options, "model", *_OPTIONS))


def _read_message(message: Json, place: str, supports: Collection[str]) -> Json:
    """Returns a message with the role and the content that chat templates expect."""
    role, content = message["role"], message.get("content")
    if content is None and role != "assistant":
        raise fields.invalid("a text or a list", f"{place}.content", content)
    if isinstance(content, list):
        content = [_read_part(part, f"{place}.content[{index}]", supports) for index, part in enumerate(content)]
        if all(part["type"] == "text" for part in content):
            content = "\n".join(part["text"] for part in content)
    return message | {"role": "system" if role == "developer" else role, "content": content or ""}


def _read_part(part: str | Json, place: str, supports: Collection[str]) -> Json:
    if isinstance(part, str):  # LangChain passes on lists of texts
        return {"type": "text", "text": part}
    kind = part["type"]
    if kind in ("text", "refusal"):
        return {"type": "text", "text": fields.read(part.get(kind), TEXT, f"{place}.{kind}")}
    if kind not in _MEDIA or kind not in supports:
        raise fields.unsupported(f"{place}.type", kind, "send text instead")
    fields.read(part.get(kind), OBJECT, f"{place}.{kind}")
    return part


def _for_template(message: Json, place: str) -> Json:
    calls = []
    for index, call in enumerate(message.get("tool_calls") or ()):
        arguments = sent = call["function"].get("arguments")
        if isinstance(sent, str):
            with contextlib.suppress(ValueError, RecursionError):
                arguments = json.loads(sent.strip() or "{}")  # some models write nothing for a tool without parameters
        if not isinstance(arguments, dict | None):
            raise fields.invalid("a JSON object", f"{place}.tool_calls[{index}].function.arguments", sent)
        calls.append(call | {"function": call["function"] | {"arguments": arguments or {}}})
    # Some templates take each message with this key for a tool call.
    others = {name: value for name, value in message.items() if name != "tool_calls"}
    return others | {"tool_calls": calls} if calls else others
