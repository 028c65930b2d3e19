"""Tests the mixins for chat, audio and reranking with a real server, and with the client and the types of `openai`."""

import base64
import io
import json
import re
import wave
from pathlib import Path

import jsonschema
import numpy
import openai
import openapi_spec_validator
import pytest
from kit import ROOT, Program, Service, wait_until
from openai.types.audio import Transcription, TranscriptionVerbose
from openai.types.chat import ChatCompletion, ChatCompletionChunk

from mosec import EncodingError, ServerError
from mosec.mixin import OpenAISpeechMixin, OpenAITranscriptionMixin, RerankMixin

pytestmark = pytest.mark.slow

SCRIPT = Path(__file__).with_name("api_mixins_service.py")
TOOLS = [{"type": "function", "function": {"name": "add"}}]
MODELS = ["Sync", "Async", "Steps", "Caller"]

each_model = pytest.mark.parametrize("model", MODELS)
both_forms = pytest.mark.parametrize("stream", [None, True])


@pytest.fixture(scope="module")
def service(tmp_path_factory):
    with Service(tmp_path_factory.mktemp("mixins"), SCRIPT) as running:
        yield running


@pytest.fixture(scope="module")
def client(service):
    return openai.OpenAI(base_url=f"{service.url}/v1", api_key="any", max_retries=0)


def checked(type_, value):
    """The client itself accepts any JSON."""
    return type_.model_validate(value.to_dict(), strict=True)


def create(client, model, script, **options):
    return client.chat.completions.create(model=model, messages=[{"role": "user", "content": script}], **options)


def ask(client, model, script, stream, **options):
    """Returns the text, the tool calls, the finish reason and the output tokens."""
    response = create(client, model, script, stream=stream, **options)
    parts = [checked(ChatCompletionChunk, each) for each in response] if stream else [checked(ChatCompletion, response)]
    messages = [part.choices[0].delta if stream else part.choices[0].message for part in parts]
    *earlier, last = parts
    assert {(part.id, part.model) for part in parts} == {(last.id, model)}
    assert [message.role for message in messages] == ["assistant"] + [None] * len(earlier)
    assert not any(part.usage or part.choices[0].finish_reason for part in earlier)
    assert last.usage.prompt_tokens == len(script) == last.usage.total_tokens - last.usage.completion_tokens
    text = "".join(message.content or "" for message in messages)
    calls = [call for message in messages for call in message.tool_calls or ()]
    return text, calls, last.choices[0].finish_reason, last.usage.completion_tokens


@each_model
@both_forms
def test_answer_has_its_text_reason_and_usage(client, model, stream):
    for script, options, text, reason, tokens in [
        ("a\n\n|[DONE]|你", {}, "a\n\n[DONE]你", "stop", 3),
        ("", {}, "", "stop", 1),
        ("a E|N|D b|forever", {"stop": "END"}, "a ", "stop", 3),
        ("a E|N", {"stop": ["END", ""]}, "a EN", "stop", 2),
        ("forever", {"max_tokens": 9, "max_completion_tokens": 2}, "and and ", "length", 2),
        ("a|b", {"max_tokens": 2}, "ab", "length", 2),
    ]:
        assert ask(client, model, script, stream, **options) == (text, [], reason, tokens)


@each_model
@both_forms
def test_tool_calls(client, model, stream):
    text, calls, reason, _ = ask(client, model, "a|tool|tool", stream, tools=TOOLS)
    assert (text, reason, len({call.id for call in calls})) == ("a", "tool_calls", 2)
    assert [(call.function.name, json.loads(call.function.arguments)) for call in calls] == [("add", {"a": "ä"})] * 2
    assert not stream or [call.index for call in calls] == [0, 1]
    assert len(ask(client, model, "tool|tool", stream, tools=TOOLS, parallel_tool_calls=False)[1]) == 1


def test_call_without_a_stream_returns_the_completion(client):
    text, calls, *end = ask(client, "Caller", "a|b|tool|tool", True, tools=TOOLS, extra_body={"whole": True})
    assert (text, len(calls), end) == ("ab", 2, ["tool_calls", 4])


@each_model
def test_error_has_its_status_until_the_stream_begins(client, model):
    for script, stream in [("|fail", True), ("a|fail", None), ("engine", True)]:
        with pytest.raises(openai.ConflictError, match="the model has failed"):
            create(client, model, script, stream=stream)
    with pytest.raises(openai.UnprocessableEntityError, match="does not support 2 as `n`"):
        create(client, model, "a", stream=True, n=2)
    with pytest.raises(openai.InternalServerError, match=r"expected a text, .* found int"):
        create(client, model, "number", stream=True)
    for script in ("a|fail", "a|engine"):
        chunks = create(client, model, script, stream=True)
        assert [next(chunks).choices[0].delta.content for _ in range(2)] == ["", "a"]
        with pytest.raises(openai.APIError, match=r"^the model has failed$"):
            next(chunks)


@each_model
def test_model_ends_after_a_stop_sequence_and_after_a_disconnect(service, client, model):
    create(client, model, f"{model} stops|forever", stop="d a")
    with create(client, model, f"{model} is left|forever", stream=True) as chunks:
        next(chunks)
    lines = [f"{model.replace('Caller', 'Steps')} has ended {model} {event}" for event in ("stops", "is left")]
    wait_until(lambda: all(line in service.output for line in lines), "both requests end")


@both_forms
def test_worker_sets_headers(client, stream):
    response = create(client.with_raw_response, "Sync", "header|a", stream=stream).http_response
    assert response.headers["x-own"] == "yes"
    assert response.headers["content-type"] == ("text/event-stream" if stream else "application/json")
    assert response.read().endswith(b"data: [DONE]\n\n" if stream else b"}")


def test_requested_usage_has_its_own_chunk(client):
    *chunks, last = create(client, "Sync", "a|b", stream=True, stream_options={"include_usage": True})
    assert (checked(ChatCompletionChunk, last).choices, last.usage.total_tokens) == ([], 5)
    assert not any(chunk.usage for chunk in chunks)


def test_examples_run_in_the_warm_up_and_in_a_dry_run(service, tmp_path):
    lines = [f"{model} has ended the example" for model in MODELS]
    wait_until(lambda: all(line in service.output for line in lines[:-1]), "the warm-up")
    assert "warmup failed" not in service.output
    with Program(tmp_path, SCRIPT, "--dry-run") as program:
        assert program.result().count("dry run result") == len([*MODELS, "Transcribe"])


def test_documented_chat(tmp_path):
    script = re.search(r"```python\n(.*?)```", (ROOT / "docs/guides/openai.md").read_text(), re.DOTALL)[1]
    with Service(tmp_path, script) as service:
        client = openai.OpenAI(base_url=f"{service.url}/v1", api_key="none")
        assert create(client, "shout", "Hello world").choices[0].message.content == "HELLO WORLD "


def test_openapi_describes_the_bodies(service):
    document = json.loads(service.get("/openapi/metadata.json").body)
    openapi_spec_validator.validate(document)
    for path, body in {
        "/v1/chat/completions": {"model": "Sync", "messages": [{"role": "user", "content": "a"}]},
        "/v1/rerank": {"query": "a", "documents": ["1", {"text": "2"}]},
    }.items():
        operation = document["paths"][path]["post"]
        result = json.load(service.post_json(path, body))
        for value, described in [(body, operation["requestBody"]), (result, operation["responses"]["200"])]:
            validator = jsonschema.Draft202012Validator(described["content"]["application/json"]["schema"])
            assert validator.is_valid(value) and not validator.is_valid({})


def transcribe(client, **options):
    return client.audio.transcriptions.create(model="m", file=("a.wav", b"a"), **options)


def test_transcript_in_each_format(client):
    text = "a <b>\n\nc"
    assert checked(Transcription, transcribe(client)).text == text
    assert transcribe(client, response_format="text") == f"{text}\n"
    assert transcribe(client, response_format="srt") == (
        "1\n00:00:00,000 --> 00:01:00,000\na\n\n2\n01:00:00,250 --> 01:01:01,000\n<b> c\n\n"
    )
    assert transcribe(client, response_format="vtt") == (
        "WEBVTT\n\n00:00:00.000 --> 00:01:00.000\na\n\n01:00:00.250 --> 01:01:01.000\n&lt;b&gt; c\n\n"
    )
    result = transcribe(client, response_format="verbose_json", language="de", timestamp_granularities=["word"])
    result = checked(TranscriptionVerbose, result)
    assert (result.language, result.duration, result.segments[1].id, result.words[0].word) == ("de", 3661, 1, "a")
    *deltas, done = (checked(type(event), event) for event in transcribe(client, stream=True))
    assert len(deltas) == 2 and "".join(event.delta for event in deltas) == done.text == text


def test_plain_transcript_has_the_format_that_litellm_requests(client):
    result = transcribe(client, prompt="plain", temperature=0.5, response_format="verbose_json", stream=False)
    assert checked(TranscriptionVerbose, result).text == "plain 0.5"


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"prompt": "plain", "response_format": "srt"}, "reports no times"),
        ({"response_format": "diarized_json"}, "one of json, text"),
        ({"response_format": "vtt", "stream": True}, "json or text for a stream"),
        ({"timestamp_granularities": ["word"]}, "expected verbose_json"),
        ({"include": ["logprobs"]}, "as `include`"),
        ({"temperature": "warm"}, "a number as `temperature`"),
    ],
)
def test_transcription_is_refused(client, options, message):
    with pytest.raises(openai.UnprocessableEntityError, match=message):
        transcribe(client, **options)


def test_speech(client):
    """examples/speech tests the formats that need the package `av`."""

    def speak(**options):
        return client.audio.speech.create(model="m", voice={"id": "v"}, input="abcdef", **options).content

    assert speak(response_format="pcm", speed=1) == b"abcdef"
    for stream in (True, False):
        with wave.open(io.BytesIO(speak(response_format="wav", extra_body={"stream": stream}))) as file:
            assert (file.getframerate(), file.readframes(9), file.getnframes() != 3) == (24_000, b"abcdef", stream)
    for name, value in {"speed": 2, "instructions": "Sing", "stream_format": "ws", "response_format": "au"}.items():
        with pytest.raises(openai.UnprocessableEntityError, match=f"as `{name}`"):
            speak(**{name: value})


def test_speech_with_the_defaults_of_voice_agents(client):
    request = {"model": "m", "voice": "v", "input": "abcdef", "response_format": "pcm"}
    of_agents_sdk = "You will receive partial sentences. Do not complete the sentence just read out the text."
    assert client.audio.speech.create(**request, instructions=of_agents_sdk).content == b"abcdef"
    of_livekit = client.audio.speech.create(**request, speed=1.0, stream_format="sse").response
    assert of_livekit.headers["content-type"].startswith("text/event-stream")
    *deltas, last = map(json.loads, re.findall("^data: (.*)", of_livekit.text, re.MULTILINE))
    assert b"".join(base64.b64decode(delta["audio"]) for delta in deltas) == b"abcdef"
    assert (deltas[0]["type"], last["type"]) == ("speech.audio.delta", "speech.audio.done")


@pytest.mark.parametrize("convert", [list, numpy.float32])
def test_scores_may_be_one_column(convert):
    request = {"query": "q", "documents": ["a", "b"]}
    results = RerankMixin().join_results(request, list(convert([[1], [2]])))["results"]
    assert results == [{"index": 1, "relevance_score": 2}, {"index": 0, "relevance_score": 1}]
    with pytest.raises(ServerError, match="found 2: return one column"):
        RerankMixin().join_results(request, list(convert([[1, 2], [3, 4]])))


def test_ranking(client):
    def rank(documents, **options):
        return client.post("/rerank", body={"query": "q", "documents": documents} | options, cast_to=object)["results"]

    assert [match["index"] for match in rank(list("132593"), top_n=None)] == [4, 3, 1, 5, 2, 0]
    best = {"index": 1, "relevance_score": 2, "document": {"text": "2"}}
    assert rank(["1", {"text": "2"}], top_n=1.0, return_documents=True) == [best]
    assert rank([]) == []
    for documents, message in [([1], r"documents\[0\]"), (["1"] * 3000, "more than 2048"), (["nan"], "is nan")]:
        with pytest.raises(openai.APIStatusError, match=message):
            rank(documents)


@pytest.mark.parametrize("stream", [False, True])
def test_forgotten_return_is_an_error(client, stream):
    for send in (
        lambda: create(client, "Forgets", "a", stream=stream),
        lambda: transcribe(client, prompt="forget", stream=stream),
        lambda: client.audio.speech.create(model="m", voice="v", input="forget", extra_body={"stream": stream}),
        lambda: client.post("/rerank", body={"query": "q", "documents": ["forget"]}, cast_to=object),
    ):
        with pytest.raises(openai.InternalServerError, match=r"returned None.*add a `return`"):
            send()
    assert transcribe(client, prompt="silence").text == ""


@pytest.mark.parametrize(("texts", "separator"), [(["안녕.", "좋은", "아침"], " "), (["你好。", "早上", "好"], "")])
def test_segments_are_joined_as_their_language_requires(texts, separator):
    reply = OpenAITranscriptionMixin()._mosec_reply({"file": b""}, False)
    reply.add([{"start": 0, "end": 1, "text": text} for text in texts])
    assert reply.end() == [{"text": separator.join(texts)}]


def test_wav_file_is_not_played_as_samples():
    first, second = (OpenAISpeechMixin()._mosec_reply({"input": "a", "response_format": "wav"}, True) for _ in range(2))
    (file,) = first.add(b"abcd")
    with pytest.raises(EncodingError, match="found a WAV file"):
        second.add(file)
