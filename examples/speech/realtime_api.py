"""The events of OpenAI's Realtime API that a client needs for transcription. `captions.py` serves them."""

import base64
import json
import uuid
from collections.abc import AsyncIterator, Iterator
from typing import Any

import av
import numpy
from utterances import RATE, Utterance, Utterances

from mosec import Handle, WebSocketWorker

API_RATE = 24_000
FORMAT = {"type": "audio/pcm", "rate": API_RATE}
SESSION = {"type": "transcription", "audio": {"input": {"format": FORMAT, "turn_detection": {"type": "server_vad"}}}}


class Realtime(WebSocketWorker):
    def __init__(self, detect: Handle, whisper: Handle) -> None:
        self.detect, self.whisper = detect, whisper

    async def forward(self, messages: AsyncIterator[bytes | str]) -> AsyncIterator[Any]:
        utterances = Utterances(self.detect, self.whisper)
        resampler = av.AudioResampler("s16", "mono", RATE)
        yield event("session.created", session=SESSION)
        async for message in messages:
            try:
                match json.loads(message):
                    case {"type": "input_audio_buffer.append", "audio": str(audio)}:
                        async for utterance in utterances.add(decode(audio, resampler)):
                            for each in transcript_events(utterance) if utterance.text else ():
                                yield each
                    case {"type": "input_audio_buffer.commit"}:
                        for each in transcript_events(await utterances.finish()):
                            yield each
                    case {"session": {"audio": {"input": {"format": dict(asked)}}}} if FORMAT | asked != FORMAT:
                        raise ValueError(f"expected the format {FORMAT}, found {asked!r:.80}")
                    case {"type": "session.update"}:
                        yield event("session.updated", session=SESSION)
                    case _:
                        raise ValueError("expected session.update, input_audio_buffer.append with audio, or .commit")
            except ValueError as error:
                detail = f"cannot use the event {message!r:.60}: {error}"
                yield event("error", error={"type": "invalid_request_error", "message": detail})


def decode(audio: str, resampler: av.AudioResampler) -> bytes:
    samples = numpy.frombuffer(base64.b64decode(audio, validate=True), "<i2")
    if not len(samples):
        return b""
    frame = av.AudioFrame.from_ndarray(samples[None], "s16", "mono")
    frame.sample_rate = API_RATE
    return b"".join(part.to_ndarray().tobytes() for part in resampler.resample(frame))


def transcript_events(utterance: Utterance) -> Iterator[dict[str, Any]]:
    prefix, item = "conversation.item.input_audio_transcription", f"item_{uuid.uuid4().hex}"
    usage = {"type": "duration", "seconds": utterance.size / 2 / RATE}
    yield event("input_audio_buffer.committed", item_id=item)
    yield event(f"{prefix}.delta", item_id=item, content_index=0, delta=utterance.text)
    yield event(f"{prefix}.completed", item_id=item, content_index=0, transcript=utterance.text, usage=usage)


def event(kind: str, **fields: Any) -> dict[str, Any]:
    return {"type": kind, "event_id": f"event_{uuid.uuid4().hex}", **fields}
