"""Tests text to speech and speech to text, with real models."""

import io
import re
import wave
from collections.abc import Callable, Iterator
from pathlib import Path
from types import ModuleType
from typing import Any

import av
import numpy
import openai
import pytest
import speech_models
from kit import wait_until
from openai.types.audio import TranscriptionVerbose

from examples.conftest import LONG_MODES
from mosec.mixin._apis.audio import Audio

HERE = Path(__file__).parent
TEXT = "The weather is nice today. We are going to the park."


@pytest.fixture(scope="module", params=LONG_MODES)
def service(request: pytest.FixtureRequest, serve: Callable[..., Any], require_model: Any) -> Iterator[Any]:
    require_model(speech_models.download_voice)
    require_model(speech_models.download_whisper)
    with serve(HERE / "server.py", request.param) as running:
        yield running


@pytest.fixture
def audio(service: Any, client: ModuleType) -> Any:
    return client.connect(service.url).audio


def words(text: str) -> list[str]:
    return re.findall(r"\w+", text.lower())


def silence(seconds: int) -> bytes:
    file = io.BytesIO()
    with wave.open(file, "wb") as writer:
        writer.setparams((1, 2, 1000, 0, "NONE", ""))
        writer.writeframes(bytes(2000 * seconds))
    return file.getvalue()


def test_speech_is_transcribed_to_its_text(service: Any, run_client: Callable[..., str], tmp_path: Path) -> None:
    file = tmp_path / "speech.wav"
    run_client(service.url, "speak", TEXT, file)
    with wave.open(str(file)) as audio:
        assert 2 < audio.getnframes() / audio.getframerate() < 6
    assert words(run_client(service.url, "transcribe", file)) == words(TEXT)


def test_a_job_gives_the_same_text(service: Any, run_client: Callable[..., str], tmp_path: Path) -> None:
    run_client(service.url, "speak", TEXT, file := tmp_path / "speech.wav")
    assert words(run_client(service.url, "transcribe", "--job", file)) == words(TEXT)


@pytest.mark.long
@pytest.mark.parametrize("service", ["standalone"], indirect=True)
def test_compressed_stereo_is_transcribed(audio: Any) -> None:
    speech, file = audio.speech.create(model="any", voice="any", input=TEXT), io.BytesIO()
    with av.open(io.BytesIO(speech.content)) as mono, av.open(file, "w", "mp3") as stereo:
        assert (mono.format.name, speech.response.headers["content-type"]) == ("mp3", "audio/mpeg")
        stream = stereo.add_stream("mp3", rate=44_100, layout="stereo")
        for frame in [*mono.decode(), None]:
            stereo.mux(stream.encode(frame))
    result = audio.transcriptions.create(model="any", file=file.getvalue(), response_format="verbose_json")
    result = TranscriptionVerbose.model_validate(result.to_dict(), strict=True)
    assert words(result.text) == words(TEXT)
    assert result.language == "en" and 2 < result.duration < 6 and result.segments[0].tokens


def test_audio_arrives_before_the_last_sentence_is_made(service: Any, audio: Any) -> None:
    sentences = 200
    with audio.speech.with_streaming_response.create(model="any", voice="any", input="It is 77. " * sentences) as file:
        assert len(next(file.iter_bytes(2000))) == 2000
    match = wait_until(lambda: re.search(r"cancelled at sentence (\d+)", service.output()), "the worker stops")
    assert int(match[1]) < sentences


@pytest.mark.parametrize("is_stream", [False, True])
@pytest.mark.parametrize("rate", [22_050, 40_000])
@pytest.mark.parametrize("name", ["mp3", "opus", "aac", "flac", "wav", "pcm"])
def test_each_format_keeps_the_pitch_and_length_of_a_tone(name: str, rate: int, is_stream: bool) -> None:
    """Tests the mixin here, because only this environment has the package `av`."""
    Audio(None, name, rate, is_stream).end()  # a text may have no sound
    reply = Audio(None, name, rate, is_stream)
    tone = numpy.sin(2 * numpy.pi * 440 * numpy.arange(3 * rate) / rate) / 2
    early = b"".join(data for piece in numpy.array_split(tone, 7) for data in reply.add(piece))
    assert (len(early) > 2000) == is_stream
    options = {"format": "s16le", "options": {"sample_rate": "24000"}} if name == "pcm" else {}
    with av.open(io.BytesIO(early + b"".join(reply.end())), **options) as file:
        samples = numpy.concatenate([frame.to_ndarray()[0] for frame in file.decode()])
        seconds = len(samples) / file.streams.audio[0].rate
    assert seconds == pytest.approx(3, abs=0.12)
    assert abs(numpy.fft.rfft(samples)).argmax() / seconds == pytest.approx(440, abs=1)


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"file": b"no audio"}, "cannot decode"),
        ({"file": silence(0)}, "no audio"),
        ({"file": silence(601)}, "longer than 600 s"),
        ({"file": silence(1), "language": "English"}, "such as en"),
    ],
)
def test_invalid_request_is_rejected(audio: Any, options: dict[str, Any], message: str) -> None:
    with pytest.raises(openai.UnprocessableEntityError, match=message):
        audio.transcriptions.create(model="any", **options)


@pytest.mark.long
def test_preload_does_not_change_results(compare_preload, require_model, run_client, tmp_path):
    def ask(url):
        run_client(url, "speak", TEXT, file := tmp_path / "speech.wav")
        return file.read_bytes(), run_client(url, "transcribe", file)

    require_model(speech_models.download_voice)
    compare_preload(ask, stages=2)
