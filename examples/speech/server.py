"""Converts text to speech and speech to text. Both workers send each part of the result when it is ready."""

import io
import os
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import av
import numpy
from piper import PiperVoice, SynthesisConfig
from speech_models import download_voice, download_whisper, load_whisper

from mosec import Context, Server, ValidationError, Worker, get_logger
from mosec.mixin import OpenAISpeechMixin, OpenAITranscriptionMixin, SpeechRequest, TranscriptionRequest

# Silence before each sentence, because the voice adds none.
PAUSE_SECONDS = 0.2
# Samples per second that Whisper expects.
WHISPER_RATE = 16_000
# Maximum duration of an upload. The size limit of requests is not enough, because audio can be compressed.
MAX_SECONDS = 600
# The same for a job, whose client does not wait.
MAX_JOB_SECONDS = 3600
# Accepted formats. FFmpeg also knows playlists, which could make it open other files.
FORMATS = "wav,flac,mp3,ogg,mp4,webm"

logger = get_logger()


class Speak(OpenAISpeechMixin, Worker):
    supports = ("speed",)

    def __init__(self) -> None:
        self.voice = PiperVoice.load(os.environ.get("PIPER_VOICE") or download_voice())
        self.sample_rate = self.voice.config.sample_rate

    def forward(self, request: SpeechRequest) -> Iterator[bytes]:
        # Without noise, the same text always gives the same audio.
        settings = SynthesisConfig(length_scale=1 / request.speed, noise_scale=0, noise_w_scale=0)
        pause = numpy.zeros(int(PAUSE_SECONDS * self.sample_rate), numpy.int16).tobytes()
        for number, sentence in enumerate(self.voice.synthesize(request.input, settings), start=1):
            try:
                yield pause + sentence.audio_int16_bytes
            except GeneratorExit:
                logger.info("the request was cancelled at sentence %d", number)
                raise


class Transcribe(OpenAITranscriptionMixin, Worker):
    def __init__(self) -> None:
        import ctranslate2.specs  # noqa: F401 `load_whisper` needs it, and here it is preloaded

        self.model = load_whisper(Path(os.environ.get("WHISPER_DIR") or download_whisper()))

    def forward(self, request: TranscriptionRequest, ctx: Context) -> Iterator[Any]:
        if request.language not in (None, *self.model.supported_languages):
            raise ValidationError(f"expected a code such as en as `language`, found {request.language!r:.50}")
        options = {"language": request.language, "initial_prompt": request.prompt, "temperature": request.temperature}
        audio = decode_audio(request.file.read(), MAX_JOB_SECONDS if ctx.job_id else MAX_SECONDS)
        segments, found = self.model.transcribe(audio, beam_size=1, **options)
        request.language, request.duration = found.language, found.duration
        for segment in segments:
            ctx.progress(segment.end / found.duration)
            yield segment


def decode_audio(file: bytes, max_seconds: int) -> numpy.ndarray:
    """Returns the samples of an audio file in the format of Whisper."""
    resampler = av.AudioResampler("flt", "mono", WHISPER_RATE)
    frames = []
    seconds = 0.0
    try:
        with av.open(io.BytesIO(file), options={"format_whitelist": FORMATS}, metadata_errors="ignore") as container:
            for frame in container.decode(audio=0) if container.streams.audio else ():
                seconds += frame.samples / frame.sample_rate
                if seconds > max_seconds:
                    advice = "split it" if max_seconds == MAX_JOB_SECONDS else "send it as a job"
                    raise ValidationError(f"the audio is longer than {max_seconds} s: {advice}")
                frames += resampler.resample(frame)
            frames += resampler.resample(None)
    except av.FFmpegError as error:
        raise ValidationError(f"cannot decode the file ({error.strerror}): send one of type {FORMATS}") from error
    if not frames:
        raise ValidationError("the file contains no audio")
    return numpy.concatenate([frame.to_ndarray()[0] for frame in frames])


if __name__ == "__main__":
    server = Server(max_request_size="60MiB")
    server.append_worker(Speak, route="/v1/audio/speech", timeout=120, preload=True)
    server.append_worker(Transcribe, route="/v1/audio/transcriptions", timeout=120, preload=True, jobs=True)
    server.run()
