"""Defines `OpenAISpeechMixin`, and reads its requests."""

from dataclasses import dataclass, field
from typing import Any

from mosec._responses.complete import JSON
from mosec._responses.reply import Reply
from mosec.mixin._apis import audio, fields
from mosec.mixin._apis.base import ReplyMixin
from mosec.mixin._apis.fields import FLAG, TEXT, Json, number, one_of, or_text, record

_SCHEMA = record(
    "input",
    input=TEXT | {"minLength": 1, "maxLength": 4096},
    model=TEXT,
    voice=or_text(record("id", id=TEXT)),
    speed=number(0.25, 4),
    instructions=TEXT,
    response_format=one_of(*audio.FORMATS),
    stream=FLAG,
    stream_format=one_of("audio", "sse"),
) | {"examples": [{"input": "Hello"}]}
# Start of the default of OpenAI's Agents SDK. It asks only to read the text aloud, as every model does.
_NEUTRAL_INSTRUCTIONS = "You will receive partial sentences."


@dataclass
class SpeechRequest:
    """A text and its options."""

    input: str
    model: str = ""
    voice: str = ""
    speed: float = 1.0
    instructions: str = ""
    #: All fields that the client has set, including unknown ones.
    body: Json = field(default_factory=dict, repr=False)


class OpenAISpeechMixin(ReplyMixin):
    """Serves speech to the clients of OpenAI's API. Compressed formats need the package `av`.

    `forward` gets a `SpeechRequest`. It yields the samples of one channel: as bytes with 16 bits for each, or as an
    array of 16-bit integers or of floats from -1 to 1.
    """

    #: Samples per second of the audio that the worker yields.
    sample_rate: int = audio.PCM_RATE
    resp_mime_type = "application/octet-stream"

    _mosec_features = ("speed", "instructions")
    _mosec_route = "/v1/audio/speech"
    _mosec_schemas: Any = {JSON: _SCHEMA}, {each.mime: TEXT | {"format": "binary"} for each in audio.FORMATS.values()}

    def _mosec_reply(self, data: Any, may_stream: bool) -> Reply:
        body = fields.read(data, _SCHEMA)
        if body.get("speed", 1) != 1 and "speed" not in self.supports:
            raise fields.unsupported("speed", body["speed"])
        instructions = body.get("instructions")
        if instructions and not instructions.startswith(_NEUTRAL_INSTRUCTIONS) and "instructions" not in self.supports:
            raise fields.unsupported("instructions", instructions)
        options = fields.pick(body, "input", "model", "voice", "speed", "instructions")
        if isinstance(options.get("voice"), dict):
            options["voice"] = options["voice"]["id"]
        is_stream = may_stream and body.get("stream", True)
        request = SpeechRequest(body=body, **options)
        file = audio.Audio(request, body.get("response_format"), self.sample_rate, is_stream)
        return audio.AudioEvents(file) if is_stream and body.get("stream_format") == "sse" else file
