"""Steps in the playground that tests and screenshots share."""

import json
import sys
import wave
from pathlib import Path

from kit import ROOT, Service, fetch, wait_until
from kit.browser import Keys, Page

PLAYGROUND = "/openapi/playground/"
MODELS_PYTHON = ROOT / "target/models-venv/bin/python"
STORY = (
    "The weather is nice today. We are going to the park with our friends. "
    "In the evening, we will cook dinner together. Tomorrow we have to work again."
)


def example(directory: Path, name: str, has_model: bool = False) -> Service:
    python = MODELS_PYTHON if has_model else sys.executable
    return Service(directory, ROOT / "examples" / name / "server.py", python=python, env={"OMP_NUM_THREADS": 1})


def attach(page: Page, label: str, file: Path) -> None:
    page.field(label).send_keys(str(file))


def send(page: Page, status: int = 200) -> None:
    page.click("Send")
    assert page.find("[role=status]:not([data-state=running])").text.startswith(str(status)), page.find("main").text


def result(page: Page) -> str:
    return str(page.find(".result").get_property("textContent"))


def ask(page: Page, question: str, state: str = "complete") -> str:
    """Returns the answer with its figures."""
    page.fill("Message", question)
    page.field("Message").send_keys(Keys.ENTER)
    return page.find(f".answer:last-child[data-state={state}]").text


def play(page: Page) -> float:
    """Plays the start of the result, and returns its duration in seconds."""
    audio = page.find("audio[aria-label^=Result]")
    page.run("return arguments[0].play()", audio)
    wait_until(lambda: page.run("return arguments[0].currentTime > 0", audio), "the audio plays")
    return float(page.run("arguments[0].pause(); return arguments[0].duration", audio))


def record(url: str, path: Path, count: int) -> Path:
    """Writes a recording with the voice of the speech example. It has `count` times 12 seconds, and a last sentence."""

    def speak(text: str) -> bytes:
        return fetch(f"{url}/v1/audio/speech", json.dumps({"input": text, "response_format": "pcm"}).encode())[2]

    with wave.open(str(path), "wb") as file:
        file.setparams((1, 2, 24_000, 0, "NONE", ""))
        file.writeframes(speak(STORY).ljust(12 * 48_000, b"\0") * count + speak("Thank you for your attention."))
    return path
