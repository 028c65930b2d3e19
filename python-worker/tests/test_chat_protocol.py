"""Tests how `OpenAIChatMixin` reads requests, finds stop sequences and passes on chunks, without a server."""

import contextlib
import re

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from openai.types.chat.completion_create_params import CompletionCreateParamsBase

from mosec import ClientError, Runtime, Server, ServerError, ValidationError, Worker
from mosec.mixin import ChatRequest, OpenAIChatMixin
from mosec.mixin._apis.chat_reply import ChatReply
from mosec.mixin._apis.chat_request import FEATURES, SCHEMA, read_chat
from mosec.mixin._apis.stops import StopFilter

USER = {"role": "user", "content": "Hi"}
TOOLS = [{"type": "function", "function": {"name": "add"}}]
IMAGE = {"type": "image_url", "image_url": {"url": "data:,"}}
TEXTS = st.lists(st.text("ab", max_size=5), max_size=6)
WORDS = st.sampled_from(["type", "text", "role", "content", "function", "name", "user", "none", "file"])
VALUES = st.recursive(
    st.none() | st.booleans() | st.integers() | st.floats() | WORDS,
    lambda inner: st.lists(inner, max_size=2) | st.dictionaries(WORDS, inner, max_size=3),
    max_leaves=5,
)


class Greet(OpenAIChatMixin, Worker):
    def forward(self, chat):
        yield "Hello"


def read(supports=(), **fields):
    return read_chat({"messages": [USER]} | fields, supports)


@settings(derandomize=True, deadline=None, max_examples=400)
@given(TEXTS, TEXTS)
def test_text_is_sent_as_soon_as_it_cannot_belong_to_a_stop_sequence(pieces, stops):
    stop_filter, text, sent = StopFilter(stops), "", ""
    for piece in pieces:
        text += piece
        sent += stop_filter.add(piece)
        starts = [start for end in range(len(text) + 1) for start in range(end) if text[start:end] in stops]
        possible = [start for start in range(len(text)) if any(stop.startswith(text[start:]) for stop in stops)]
        assert (sent, stop_filter.has_stopped) == (text[: (starts or possible or [None])[0]], bool(starts))
    assert sent + stop_filter.flush() == (sent if stop_filter.has_stopped else text)


@settings(derandomize=True, deadline=None, max_examples=200)
@given(st.sampled_from(list(SCHEMA["properties"])), VALUES)
def test_any_value_is_rejected_or_can_be_passed_on(name, value):
    for fields in ({name: value}, {"messages": [USER | {"content": [value]}]}):
        chat = None
        with contextlib.suppress(ValidationError):
            chat = read(FEATURES, **fields)
        assert chat is None or read_chat(chat.to_request(), FEATURES).to_request() == chat.to_request()


def test_messages_suit_chat_templates():
    parts = [{"type": "text", "text": "a"}, {"type": "text", "text": "b"}]
    earlier = {"role": "assistant", "content": None, "tool_calls": None, "name": "n"}
    picture = USER | {"content": [*parts, IMAGE]}
    assert read(["image_url"], messages=[{"role": "developer", "content": parts}, earlier, picture]).messages == [
        {"role": "system", "content": "a\nb"},
        {"role": "assistant", "content": "", "name": "n"},
        picture,
    ]


def after_call(arguments):
    call = {"id": "1", "function": {"name": "add", "arguments": arguments}}
    return read(messages=[USER | {"tool_calls": []}, {"role": "assistant", "tool_calls": [call]}])


@pytest.mark.parametrize(
    ("sent", "expected"), [('{"a": 1}', {"a": 1}), ({"a": 1}, {"a": 1}), (" ", {}), ("null", {}), (None, {})]
)
def test_only_templates_get_decoded_arguments(sent, expected):
    chat = after_call(sent)
    call = {"id": "1", "function": {"name": "add", "arguments": expected}}
    assert chat.template_messages == [USER, {"role": "assistant", "content": "", "tool_calls": [call]}]
    assert chat.to_request()["messages"][1]["tool_calls"][0]["function"].get("arguments") == sent


@pytest.mark.parametrize("sent", ['{"a":', "[]", '"a"'])
def test_arguments_that_suit_no_template_are_named(sent):
    chat = after_call(sent)
    with pytest.raises(ValidationError, match=re.escape("`messages[1].tool_calls[0].function.arguments`")):
        _ = chat.template_messages


OPTIONS_OF_ACCOUNT = {"service_tier", "store", "metadata", "prompt_cache_retention"}


def test_each_option_of_openai_is_refused_or_passed_on():
    # `function_call` means nothing without `functions`, which is refused.
    for name in CompletionCreateParamsBase.__annotations__.keys() - {*SCHEMA["properties"], "function_call"}:
        with contextlib.suppress(ValidationError):
            chat, affects_account = read(**{name: "value"}), name in OPTIONS_OF_ACCOUNT
            assert (name in chat.to_request()) != affects_account
            assert chat.to_request(**chat.extra_body)[name] == "value"


def test_options_of_engines_are_passed_on_by_choice():
    extra = {"top_k": 3, "self": 1}
    chat = read(reasoning_effort="low", model="m", max_completion_tokens=2, n=1, **extra)
    assert chat.to_request(**chat.extra_body) == chat.to_request() | extra
    assert "reasoning_effort" in chat.to_request().keys() - chat.to_request(reasoning_effort=None).keys()
    assert OpenAIChatMixin()._mosec_reply(chat, True).request.extra_body == extra


def test_values_that_ask_for_nothing_are_accepted_and_not_passed_on():
    plain = {"messages": [USER], "stream": True, "stream_options": {"include_usage": True}}
    chat = read(n=1, logprobs=False, tools=[], logit_bias={}, response_format={"type": "text"}, seed=None, top_k=3)
    assert chat.to_request() == read(tools=TOOLS, tool_choice="none", model="m").to_request() == plain
    assert read(temperature=1, seed=0).to_request(top_k=3) == plain | {"temperature": 1, "seed": 0, "top_k": 3}


@pytest.mark.parametrize(
    ("fields", "message"),
    [
        ({"messages": None}, "a list as `messages`, found nothing"),
        ({"messages": []}, "a length of at least 1 as `messages`"),
        ({"messages": [{"role": "user"}]}, "`messages[0].content`"),
        ({"messages": [USER | {"content": "\ud83d"}]}, "half of a character"),
        ({"messages": [USER | {"content": [IMAGE]}]}, "does not support 'image_url' as `messages[0].content[0].type`"),
        ({"tools": TOOLS}, "as `tools`: leave it out"),
        ({"tool_choice": "required"}, "at least one tool"),
        ({"response_format": {"type": "json_object"}}, "as `response_format`"),
        ({"logprobs": True}, "as `logprobs`"),
        ({"max_tokens": True}, "a whole number as `max_tokens`"),
        ({"temperature": float("nan")}, "found nan"),
        ({"stop": "a" * 257}, "at most 256"),
    ],
)
def test_refusal_names_the_field(fields, message):
    with pytest.raises(ValidationError, match=re.escape(message)):
        read(**fields)


def test_answer_fits_into_the_context():
    assert [read(max_tokens=limit).fit(7, context=10) for limit in (None, 2, 4)] == [3, 2, 3]
    with pytest.raises(ClientError, match="is 10 tokens"):
        read().fit(10, context=10)


def test_chunks_of_several_responses_become_one_message():
    reply = ChatReply(ChatRequest([USER]), is_stream=False)
    for name in "ab":
        for delta in [
            {"role": "assistant", "content": None, "reasoning_content": name},
            {"tool_calls": [{"index": 0, "id": name, "function": {"name": "add", "arguments": "{"}}]},
            {"tool_calls": [{"index": 0, "function": {"arguments": "}"}}]},
        ]:
            reply.add({"id": name, "choices": [{"delta": delta}], "usage": {"completion_tokens": 1}})
        reply.add({"id": name, "choices": [{"text": name, "finish_reason": "length"}]})
        reply.add({"id": name, "choices": [], "usage": {"prompt_tokens": 5, "completion_tokens": 9}})
    (response,) = reply.end()
    calls = [{"id": name, "type": "function", "function": {"name": "add", "arguments": "{}"}} for name in "ab"]
    message = {"role": "assistant", "content": "ab", "reasoning_content": "ab", "tool_calls": calls}
    assert response["choices"] == [{"index": 0, "message": message, "finish_reason": "length"}]
    assert response["usage"] == {"prompt_tokens": 10, "completion_tokens": 18, "total_tokens": 28}
    with pytest.raises(ServerError, match="no memory"):
        reply.add({"error": {"message": "no memory"}})


def test_worker_that_counts_its_tokens_is_not_cut_off():
    reply = ChatReply(ChatRequest([USER], max_tokens=2, completion_tokens=1), is_stream=False)
    for letter in "word":
        reply.add(letter)
    (choice,) = reply.end()[0]["choices"]
    assert (choice["message"]["content"], choice["finish_reason"]) == ("word", "stop")


class Returns(OpenAIChatMixin, Worker):
    def forward(self, chat):
        return "Hello"


def test_mistakes_in_a_class_are_reported():
    with pytest.raises(TypeError, match="list it first"):
        type("Wrong", (Worker, OpenAIChatMixin), {})
    with pytest.raises(TypeError, match=r"Wrong\.supports, found \['images'\]"):
        type("Wrong", (Returns,), {"supports": ["images"]})
    with pytest.raises(AssertionError, match="or use a StepWorker"):
        Runtime(Returns, max_batch_size=2)


def test_a_caller_passes_on_its_chat_and_returns_the_awaited_chunks():
    callee = OpenAIChatMixin()._mosec_reply(read(), True)
    assert callee.request.messages == [USER]
    chunks = [*callee.add("one"), *callee.add(" two"), *callee.add(" three"), *callee.end()]
    caller = ChatReply(read(stop=" two"), False)
    caller.add(chunks)
    assert caller.end()[0]["choices"][0]["message"]["content"] == "one"


@pytest.mark.parametrize(("route", "warns"), [("/inference", True), ("/v1", True), ("/v1/chat/completions", False)])
def test_a_route_that_clients_cannot_reach_causes_a_warning(route, warns, log_records):
    server = Server()
    server.append_worker(Greet, route=route)
    server._spec()
    assert any("set route='/v1/chat/completions'" in record.getMessage() for record in log_records) == warns
