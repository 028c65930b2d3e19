"""Tests the live captions with real models. Piper creates the recordings."""

import base64
import contextlib
import io
import json
import re
import wave
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import numpy
import openai
import pytest
import speech_models
from faster_whisper import decode_audio
from kit import TIMEOUT, Cluster, Service, wait_until
from kit.browser import IS_INSTALLED, MICROPHONE, NOT_INSTALLED, Page, chromium
from openai.types.realtime import RealtimeServerEvent
from piper import PiperVoice, SynthesisConfig
from pydantic import TypeAdapter
from utterances import FRAME, GAP, MAX_LENGTH, RATE, find_end
from websockets import ConnectionClosedError
from websockets.sync.client import ClientConnection, connect

from examples.conftest import LONG_MODES, ONE_THREAD

SCRIPT = Path(__file__).with_name("captions.py")
SENTENCES = [
    "The weather is nice today.",
    "We are going to the park.",
    "My brother is reading a book.",
    "Please open the window.",
]
SECOND = bytes(2 * RATE)
RECORD_CLOSE_CODES = """
window.codes = [];
window.WebSocket = class extends WebSocket {
    constructor(...values) { super(...values); this.addEventListener("close", ({code}) => codes.push(code)); }
};
"""
Speak = Callable[..., bytes]


@pytest.fixture(scope="module")
def speak(require_model: Any) -> Speak:
    require_model(speech_models.download_voice)
    require_model(speech_models.download_whisper)
    voice = PiperVoice.load(speech_models.download_voice())

    def speak(text: str, rate: int = RATE) -> bytes:
        with wave.open(file := io.BytesIO(), "wb") as writer:
            voice.synthesize_wav(text, writer, SynthesisConfig(noise_scale=0, noise_w_scale=0))
        return (decode_audio(io.BytesIO(file.getvalue()), rate) * 20_000).astype("<i2").tobytes()

    return speak


@pytest.fixture(scope="module", params=LONG_MODES)
def service(request: pytest.FixtureRequest, serve: Callable[..., Any], speak: Speak) -> Iterator[Any]:
    with serve(SCRIPT, request.param, env={"MOSEC_KEYS": "a-key-for-the-captions"}) as running:
        yield running


def words(*texts: str) -> list[str]:
    return re.findall(r"\w+", " ".join(texts).lower())


def listen(service: Any) -> ClientConnection:
    url = service.url.replace("http", "ws") + "/listen"
    return connect(url, additional_headers={"x-api-key": service.key}, proxy=None, max_queue=None, ping_interval=None)


def transcribe(service: Any, audio: bytes, size: int = 3200) -> list[str]:
    with listen(service) as socket:
        for start in range(0, len(audio), size):
            socket.send(audio[start : start + size])
        socket.send("end")
        answers = [json.loads(message) for message in socket]
    assert sum(answer.get("size", 0) for answer in answers) == len(audio)
    return [answer["text"] for answer in answers if answer.get("text")]


@pytest.mark.parametrize(
    ("lengths", "end"),
    [([10], 0), ([40], 24), ([10, 30], 0), ([10, 30, 15], 0), ([10, 30, 16], 47), ([10, 30, 5, 5, 20, 3], 57)],
)
def test_an_utterance_ends_inside_a_pause(lengths: list[int], end: int) -> None:
    """`lengths` alternate between silence and speech."""
    speech = numpy.repeat(numpy.arange(len(lengths)) % 2, lengths)
    assert find_end(bytes(len(speech) * FRAME), speech) == end


def test_speech_without_a_pause_ends_in_its_longest_gap() -> None:
    frames = numpy.random.default_rng(0).integers(-9000, 9000, (MAX_LENGTH, FRAME // 2), "int16")
    frames[400:402] = frames[500 : 500 + GAP] = 0
    assert 500 < find_end(frames.tobytes(), numpy.ones(MAX_LENGTH)) < 500 + GAP


def test_each_speaker_gets_only_their_own_text(service: Any, speak: Speak, map_concurrently: Any) -> None:
    streams = list(zip(map(speak, SENTENCES), [333, 3200, 20_001, 10**6], strict=True))
    results = map_concurrently(lambda stream: transcribe(service, *stream), streams)
    assert [words(*texts) for texts in results] == [words(sentence) for sentence in SENTENCES]


def test_long_speech_without_pauses_keeps_each_word(service: Any, speak: Speak) -> None:
    text = (
        f"{' '.join(SENTENCES)} The children are playing in the garden. Our teacher lives near the river. "
        "She likes to drink coffee in the morning. The train will arrive very soon. They want to buy a new house. "
        "This question is very important. Everyone was happy to see the doctor. Thank you for your help."
    )
    texts = transcribe(service, speak(text))
    assert len(texts) == 2 and words(*texts) == words(text)


def test_a_draft_arrives_during_the_speech(service: Any, speak: Speak) -> None:
    audio, answer = io.BytesIO(speak(" ".join(SENTENCES * 2))), ""
    with listen(service) as socket:
        while not answer and (piece := audio.read(3200)):
            socket.send(piece)
            with contextlib.suppress(TimeoutError):
                answer = socket.recv(0.1)  # the pace of a microphone
        assert "weather" in words(json.loads(answer or socket.recv(TIMEOUT))["draft"])


def test_silence_and_noise_have_no_text(service: Any) -> None:
    time = numpy.arange(5 * RATE)
    noise, hum, clicks = numpy.random.default_rng(0).normal(size=len(time)), numpy.sin(time / 25), time % 7000 < 20
    for sound in (time[:0], 0 * time, 30 * noise, 3000 * noise, 5000 * hum, 20_000 * clicks):
        assert transcribe(service, sound.astype("<i2").tobytes()) == []


def test_an_unknown_text_closes_the_connection(service: Any) -> None:
    with listen(service) as socket, pytest.raises(ConnectionClosedError, match=r"1008.*found 'stop'"):
        socket.send("stop")
        socket.recv(TIMEOUT)


def test_the_realtime_client_of_openai_gets_transcripts(service: Any, speak: Speak) -> None:
    client, events = openai.OpenAI(base_url=f"{service.url}/v1", api_key=service.key), TypeAdapter(RealtimeServerEvent)
    with client.realtime.connect(model="whisper") as connection:

        def receive() -> Any:
            return events.validate_json(connection.recv_bytes())

        assert receive().type == "session.created"
        for kind, answer in (("audio/pcmu", "error"), ("audio/pcm", "session.updated")):
            connection.session.update(session={"type": "transcription", "audio": {"input": {"format": {"type": kind}}}})
            assert receive().type == answer
        connection.input_audio_buffer.append(audio="not base64")
        connection.response.create()
        assert [receive().type, receive().type] == ["error", "error"]
        for audio in (speak(SENTENCES[0], 24_000), b"", 2 * SECOND, speak(SENTENCES[1], 24_000)):
            connection.input_audio_buffer.append(audio=base64.b64encode(audio).decode())
        connection.input_audio_buffer.commit()
        for sentence in SENTENCES[:2]:
            committed, delta, completed = receive(), receive(), receive()
            assert committed.item_id == completed.item_id
            assert words(delta.delta) == words(completed.transcript) == words(sentence)


@pytest.mark.long
@pytest.mark.skipif(not IS_INSTALLED, reason=NOT_INSTALLED)
def test_chromium_shows_each_word_once_through_a_rollout_and_a_break(speak: Speak, tmp_path: Path) -> None:
    def captions() -> list[str]:
        return page.run("return [...document.querySelectorAll('[role=log] p')].map((line) => line.textContent)")

    def wait_for_more_captions() -> None:
        count = len(captions()) + 3
        wait_until(lambda: len(captions()) >= count, f"{count} captions")

    # Chromium repeats the recording, so the speech outlasts the rollout.
    with wave.open(recording := str(tmp_path / "talk.wav"), "wb") as writer:
        writer.setparams((1, 2, RATE, 0, "NONE", ""))
        writer.writeframes(b"".join(SECOND + speak(sentence) for sentence in SENTENCES))
    flags = (*MICROPHONE, f"--use-file-for-fake-audio-capture={recording}")
    with Cluster(env=ONE_THREAD) as cluster, chromium(*flags) as driver:
        cluster.start(agents=2)
        key = cluster.mosectl("key", "create", "--name=page")
        cluster.deploy(SCRIPT, "--keys=required", "--timeout=10m")
        page = Page(driver)
        page.open(f"{cluster.url}/captions")
        page.run(RECORD_CLOSE_CODES)
        page.fill("API key", key)
        page.click("Start")
        page.find("[role=log] p")

        cluster.deploy(SCRIPT, "--keys=required", "--timeout=10m", "--", "--timeout=1m")
        assert wait_until(lambda: page.run("return codes"), "the end of the old revision") == [1012]
        wait_for_more_captions()

        cluster.kill("gateway-1")
        wait_until(lambda: page.run("return codes").count(1006) >= 4, "attempts to connect")
        cluster.start_gateway()
        wait_for_more_captions()

        page.click("Stop")
        page.find("[role=status]", "Stopped.")
        lines = captions()[:-1]  # the click may come in the middle of a word
        # The audio of the browser differs in each run, and Whisper sometimes confuses the articles.
        shown, spoken = (words(" ".join(texts).replace(" a ", " the ")) for texts in (lines, SENTENCES * len(lines)))
        assert shown == spoken[: len(shown)], lines
        page.assert_clean()


WHISPER_OVER_HTTP = f"""
import sys
sys.path.append({str(SCRIPT.parent)!r})
import captions, mosec

class Whisper(captions.Whisper):
    def deserialize(self, data):
        return bytes(data)

if __name__ == "__main__":
    server = mosec.Server()
    server.append_worker(Whisper, args={{"language": "en"}}, max_batch_size=8, timeout=600)
    server.run()
"""


@pytest.mark.long
def test_batches_do_not_change_answers(speak: Speak, check_batches: Any, tmp_path: Path) -> None:
    """Gives the stage with batches a route of its own, because the check does not speak WebSocket."""
    with Service(tmp_path, WHISPER_OVER_HTTP, env=ONE_THREAD) as service:
        check_batches(f"{service.url}/inference", [speak(sentence) for sentence in SENTENCES[:3]], "-c3")
