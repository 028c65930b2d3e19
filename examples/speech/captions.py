"""Live captions for a microphone. Each connection keeps its own audio, and all share the batches of Whisper."""

import contextlib
import os
import time
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import numpy
from faster_whisper.audio import pad_or_trim
from faster_whisper.tokenizer import Tokenizer
from faster_whisper.vad import get_vad_model
from realtime_api import Realtime
from speech_models import download_whisper, load_whisper
from utterances import RATE, Utterances, to_samples

from mosec import CallError, Handle, Response, Runtime, Server, ValidationError, WebSocketWorker, Worker

# New audio between two drafts: one second. Each draft costs as much as a final text.
DRAFT_BYTES = 2 * RATE
# A shorter wait for a message means that the connection is behind. It then skips drafts to catch up.
MIN_WAIT_SECONDS = 0.01
# A quarter second of silence, because Whisper may skip a word at the very start of its audio.
LEAD_IN = bytes(RATE // 2)


class Listen(WebSocketWorker):
    """Gets audio in binary messages, and then the text `end`."""

    def __init__(self, detect: Handle, whisper: Handle) -> None:
        self.detect, self.whisper = detect, whisper

    async def forward(self, messages: AsyncIterator[bytes | str]) -> AsyncIterator[Any]:
        utterances = Utterances(self.detect, self.whisper)
        drafted, idle_since = 0, time.monotonic()
        async for message in messages:
            has_time = time.monotonic() - idle_since > MIN_WAIT_SECONDS
            if message == "end":
                yield (await utterances.finish())._asdict()
                return
            if isinstance(message, str):
                raise ValidationError(f"expected binary audio or the text `end`, found {message!r:.50}")
            async for utterance in utterances.add(message):
                drafted = 0
                yield utterance._asdict()
            if has_time and utterances.has_speech and len(utterances.audio) >= drafted + DRAFT_BYTES:
                drafted = len(utterances.audio)
                with contextlib.suppress(CallError):
                    yield {"draft": await self.whisper(utterances.audio)}
            idle_since = time.monotonic()


class Detect(Worker):
    """Returns the probability of speech in each frame, from Silero VAD."""

    def __init__(self) -> None:
        self.model = get_vad_model()

    def forward(self, audio: bytes) -> numpy.ndarray:
        return numpy.ravel(self.model(to_samples(audio)) if audio else [])


class Whisper(Worker):
    """Transcribes a batch of utterances in one pass of the model."""

    def __init__(self, language: str) -> None:
        import ctranslate2.specs  # noqa: F401 `load_whisper` needs it, and here it is preloaded

        self.whisper = load_whisper(Path(os.environ.get("WHISPER_DIR") or download_whisper()))
        self.tokenizer = Tokenizer(self.whisper.hf_tokenizer, True, "transcribe", language)
        self.prompt = [*self.tokenizer.sot_sequence, self.tokenizer.no_timestamps]

    def forward(self, batch: list[bytes]) -> list[str]:
        samples = [to_samples(LEAD_IN + audio) for audio in batch]
        features = numpy.stack([pad_or_trim(self.whisper.feature_extractor(each)) for each in samples])
        results = self.whisper.model.generate(self.whisper.encode(features), [self.prompt] * len(batch), beam_size=1)
        return [self.tokenizer.decode(result.sequences_ids[0]).strip() for result in results]


class Page(Worker):
    def forward(self, data: Any) -> Response:
        return Response(Path(__file__).with_name("captions.html").read_bytes(), content_type="text/html")


if __name__ == "__main__":
    # The page connects again without a loss, so an update need not wait for its speakers.
    server = Server(pipeline="captions", drain_timeout="2s")
    whisper = Runtime(Whisper, args={"language": "en"}, max_batch_size=8, timeout=60, preload=True)
    calls = {"detect": Runtime(Detect), "whisper": whisper}
    server.append_worker(Listen, route="/listen", calls=calls)
    server.append_worker(Realtime, route="/v1/realtime", calls=calls)
    server.append_worker(Page, route="/captions", methods=["GET"], public=True)
    server.run()
