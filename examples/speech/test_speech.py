"""Tests text to speech and speech to text, with real models."""

import io
import json
import re
import wave
from collections.abc import Callable, Iterator
from pathlib import Path
from types import ModuleType
from typing import Any

import av
import pytest
import speech_models
from kit import wait_until

HERE = Path(__file__).parent
TEXT = "The weather is nice today. We are going to the park."


@pytest.fixture(scope="module", params=["standalone", "cluster"])
def service(request: pytest.FixtureRequest, serve: Callable[..., Any], require_model: Any) -> Iterator[Any]:
    require_model(speech_models.download_voice)
    require_model(speech_models.download_whisper)
    with serve(HERE / "server.py", request.param) as running:
        yield running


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


@pytest.mark.parametrize("service", ["standalone"], indirect=True)
def test_compressed_stereo_is_transcribed(service: Any, client: ModuleType) -> None:
    file = io.BytesIO()
    with client.speak(service.url, TEXT) as response, av.open(response, "r") as wav, av.open(file, "w", "mp3") as mp3:
        stream = mp3.add_stream("mp3", rate=44_100, layout="stereo")
        for frame in [*wav.decode(), None]:
            mp3.mux(stream.encode(frame))
    segments = client.transcribe(service.url, file.getvalue())
    assert words(" ".join(segment["text"] for segment in segments)) == words(TEXT)


@pytest.mark.parametrize("service", ["standalone"], indirect=True)
def test_single_response_has_its_length_in_the_header(service: Any, post: Callable[..., Any]) -> None:
    status, _, file = post(f"{service.url}/speak", json.dumps({"text": TEXT, "stream": False}).encode())
    assert status == 200 and int.from_bytes(file[4:8], "little") == len(file) - 8
    with wave.open(io.BytesIO(file)) as audio:
        assert 2 * audio.getnframes() == len(file) - 44
        assert 2 < audio.getnframes() / audio.getframerate() < 6


def test_audio_arrives_before_the_last_sentence_is_made(service: Any, client: ModuleType) -> None:
    sentences = 200
    with client.speak(service.url, "It is 77. " * sentences) as response, wave.open(response, "rb") as audio:
        assert response.headers["content-type"] == "audio/wav"
        assert any(audio.readframes(audio.getframerate()))  # the first second
    match = wait_until(lambda: re.search(r"cancelled at sentence (\d+)", service.output()), "the worker stops")
    assert int(match[1]) < sentences


@pytest.mark.parametrize(
    ("route", "body", "message"),
    [
        pytest.param("/speak", b"{}", "missing required field `text`", id="no text"),
        pytest.param("/speak", json.dumps({"text": "a" * 2001}).encode(), "length <= 2000", id="long text"),
        pytest.param("/transcribe", b"no audio", "cannot decode", id="unknown format"),
        pytest.param("/transcribe", b"--form\r\n\r\n" + silence(1), "not in a form", id="form"),
        pytest.param("/transcribe", silence(0), "no audio", id="no samples"),
        pytest.param("/transcribe", silence(601), "longer than 600 s", id="long audio"),
    ],
)
def test_invalid_request_is_rejected(
    service: Any, post: Callable[..., Any], route: str, body: bytes, message: str
) -> None:
    status, _, text = post(service.url + route, body)
    assert status == 422 and message in text.decode(), text
