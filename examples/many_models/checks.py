"""One request for each kind of model. Each asks about the capital of a country, and checks the response."""

import functools
import io
import re
import wave
from collections.abc import Callable
from typing import Any

import numpy
from openai import OpenAI
from piper import PiperVoice, SynthesisConfig
from speech.speech_models import download_voice

CAPITALS = {"France": "Paris", "Germany": "Berlin", "Italy": "Rome", "Japan": "Tokyo", "Spain": "Madrid"}
QUESTIONS = {country: f"What is the capital of {country}?" for country in CAPITALS}
FACTS = {country: f"The capital of {country} is {city}." for country, city in CAPITALS.items()}
DOCUMENTS = list(FACTS.values())
MINILM_DIMENSIONS = 384
# With its default role, SmolLM2 refuses some of the questions.
ROLE = "You are an expert in geography."


class WrongResponse(Exception):
    pass


def expect(found: object, expected: object) -> None:
    if found != expected:
        raise WrongResponse(f"expected {expected!r}, found {found!r}")


def check_chat(client: OpenAI, model: str, country: str) -> None:
    response = client.chat.completions.create(
        model=model,
        messages=[{"role": "system", "content": ROLE}, {"role": "user", "content": QUESTIONS[country]}],
        temperature=0,
        max_tokens=16,
    )
    # llama-server responds with its own `--alias`, whichever name the request has.
    expect(response.model, model)
    answer = response.choices[0].message.content or ""
    if CAPITALS[country] not in answer:
        raise WrongResponse(f"expected {CAPITALS[country]}, found {answer!r}")


def check_embeddings(client: OpenAI, model: str, country: str) -> None:
    response = client.embeddings.create(model=model, input=[QUESTIONS[country], *DOCUMENTS])
    vectors = numpy.array([item.embedding for item in response.data])
    expect(vectors.shape, (1 + len(DOCUMENTS), MINILM_DIMENSIONS))
    expect(DOCUMENTS[numpy.argmax(vectors[1:] @ vectors[0])], FACTS[country])


def check_ranking(client: OpenAI, model: str, country: str) -> None:
    # OpenAI has no API for reranking, so the client has no method for it.
    body = {"model": model, "query": QUESTIONS[country], "documents": DOCUMENTS, "top_n": 1}
    response: Any = client.post("/rerank", body=body, cast_to=object)
    expect([DOCUMENTS[match["index"]] for match in response["results"]], [FACTS[country]])


def check_transcription(client: OpenAI, model: str, country: str) -> None:
    response = client.audio.transcriptions.create(model=model, file=("question.wav", speak(QUESTIONS[country])))
    expect(words(response.text), words(QUESTIONS[country]))


def words(text: str) -> list[str]:
    return re.findall(r"\w+", text.lower())


@functools.cache
def speak(text: str) -> bytes:
    """Returns a WAV file. Without noise, the same text always gives the same audio."""
    file = io.BytesIO()
    with wave.open(file, "wb") as writer:
        PiperVoice.load(download_voice()).synthesize_wav(text, writer, SynthesisConfig(noise_scale=0, noise_w_scale=0))
    return file.getvalue()


CHECKS: dict[str, Callable[[OpenAI, str, str], None]] = {
    "minilm": check_embeddings,
    "ms-marco": check_ranking,
    "smollm2-135m": check_chat,
    "smollm2-360m": check_chat,
    "whisper-tiny": check_transcription,
}
