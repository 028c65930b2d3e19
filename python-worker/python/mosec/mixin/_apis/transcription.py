"""Defines `OpenAITranscriptionMixin`, and reads its requests."""

import contextlib
from dataclasses import dataclass, field
from typing import Any

from mosec import upload
from mosec._requests import forms
from mosec._responses.complete import EVENT_STREAM, JSON
from mosec.errors import DecodingError
from mosec.mixin._apis import fields, transcript
from mosec.mixin._apis.base import ReplyMixin
from mosec.mixin._apis.fields import FLAG, TEXT, Json, list_of, number, one_of, record
from mosec.upload import Upload

_OPTIONS = {
    "model": TEXT,
    "language": TEXT,
    "prompt": TEXT,
    "temperature": number(0, 1),
    "response_format": one_of(*transcript.FORMATS),
    "timestamp_granularities": list_of(one_of("segment", "word")),
    "stream": FLAG,
}


@dataclass
class TranscriptionRequest:
    """A recording and its options."""

    file: Upload
    model: str = ""
    #: The worker can set the language that it has detected.
    language: str | None = None
    prompt: str | None = None
    temperature: float = 0.0
    #: Whether segments need `words`.
    word_timestamps: bool = False
    #: All fields that the client has set, including unknown ones.
    body: Json = field(default_factory=dict, repr=False)
    #: The worker can set the length of the recording in seconds. The default is the end of the last segment.
    duration: float | None = None


class OpenAITranscriptionMixin(ReplyMixin):
    """Serves transcriptions to the clients of OpenAI's API. Needs the package `python-multipart`.

    `forward` gets a `TranscriptionRequest`. It yields texts, or segments with `start`, `end` and `text`.
    """

    resp_mime_type = JSON

    _mosec_features = ("word_timestamps",)
    _mosec_route = "/v1/audio/transcriptions"
    _mosec_schemas: Any = (
        {forms.MULTIPART: record("file", file=upload.SCHEMA, **_OPTIONS)},
        {JSON: record("text", text=TEXT), "text/plain": TEXT, "text/vtt": TEXT, EVENT_STREAM: TEXT},
    )

    @classmethod
    def _check_request_type(cls, batching: bool) -> None:
        forms.import_parser()

    def deserialize(self, data: bytes) -> Any:
        form = forms.parse(data, lambda name: name == "file")
        if form is None:
            raise DecodingError("expected a form with the field `file`: use `curl -F file=@PATH`")
        body: Json = {}
        lists: dict[str, list[Any]] = {}
        for name, value in form:
            if name.endswith("[]") or name == "timestamp_granularities":
                lists.setdefault(name.removesuffix("[]"), []).append(value)
            elif value != "":
                body[name] = value
        if isinstance(stream := body.get("stream"), str):
            body["stream"] = {"true": True, "false": False}.get(stream.lower(), stream)
        with contextlib.suppress(KeyError, TypeError, ValueError):  # `fields.read` reports other values
            body["temperature"] = float(body["temperature"])
        return body | lists

    def _mosec_reply(self, data: Any, may_stream: bool) -> transcript.Transcript:
        body = fields.read(data, record(**_OPTIONS))
        file = body.get("file")
        if isinstance(file, bytes | bytearray | memoryview):  # from an example or another stage
            file = Upload(file)
        if not isinstance(file, Upload):
            raise fields.invalid("an uploaded file", "file", file)
        format_, is_stream = body.get("response_format", "json"), may_stream and body.get("stream", False)
        wants_words = "word" in body.get("timestamp_granularities", ())
        if body.get("include"):
            raise fields.unsupported("include", body["include"])
        if wants_words and "word_timestamps" not in self.supports:
            raise fields.unsupported("timestamp_granularities", "word")
        if wants_words and format_ != "verbose_json":
            raise fields.invalid("verbose_json for the times of words", "response_format", format_)
        if is_stream and format_ not in ("json", "text"):
            raise fields.invalid("json or text for a stream", "response_format", format_)
        options = fields.pick(body, "model", "language", "prompt", "temperature")
        request = TranscriptionRequest(file, word_timestamps=wants_words, body=body, **options)
        return transcript.Transcript(request, format_, is_stream)
