"""Tests that requests share the steps of a real language model, and do not disturb each other."""

import contextlib
import itertools
import json
import re
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from types import ModuleType
from typing import Any

import language_model
import numpy
import pytest

from examples.conftest import LONG_MODES

HERE = Path(__file__).parent
QUESTION = "Name the capital of Italy."
ANSWER = "The capital of Italy is Rome."
# A prompt whose answer is longer than `STORY_TOKENS`.
STORY = "Write a story about a cat."
STORY_START = "Once upon a time, there was a cat named"
STORY_TOKENS = 400


@pytest.fixture(scope="module", params=LONG_MODES)
def service(request: pytest.FixtureRequest, serve: Callable[..., Any], require_model: Any) -> Iterator[Any]:
    require_model(language_model.download)
    with serve(HERE / "server.py", request.param) as running:
        yield running


@pytest.fixture
def story(service: Any, client: ModuleType) -> Callable[..., Any]:
    """Provides the parts of a long answer. The client disconnects at the end of the `with` block."""
    return lambda **options: contextlib.closing(client.generate(service.url, STORY, max_tokens=STORY_TOKENS, **options))


def text_of(parts: Iterable[dict[str, Any]]) -> str:
    return "".join(part["text"] for part in parts)


def test_client_prints_the_answer(service: Any, run_client: Callable[..., str]) -> None:
    assert run_client(service.url, QUESTION) == f"{ANSWER}\n"


@pytest.mark.long
@pytest.mark.parametrize("service", ["standalone"], indirect=True)
def test_benchmark_prints_both_rates(service: Any, run_client: Callable[..., str]) -> None:
    output = run_client(service.url, "--benchmark", "--max-tokens", "1")
    assert re.fullmatch(r"one after another: [\d.]+ tokens/s\n8 at once: [\d.]+ tokens/s, .*\n", output)


def test_batched_answers_equal_single_ones(
    service: Any, client: ModuleType, story: Callable[..., Any], map_concurrently: Callable[..., list[Any]]
) -> None:
    def generate(prompt: str) -> list[dict[str, Any]]:
        return list(client.generate(service.url, prompt, max_tokens=4, logits=True))

    # The first answer ends early, the second has characters of several tokens, and the last prompt needs two steps.
    prompts = ["Hello!", "Say hello in Chinese.", "It is warm. " * 20 + "What is the capital of Spain?"]
    singles = [generate(prompt) for prompt in prompts]
    assert [text_of(parts) for parts in singles] == ["Hello!", "您可", "The capital of Spain"]
    with story() as other:
        next(other)
        batched = map_concurrently(generate, prompts)
    for expected, found in zip(itertools.chain(*singles), itertools.chain(*batched), strict=True):
        assert expected["batch"] == 1 < found["batch"]
        assert found["text"] == expected["text"]
        numpy.testing.assert_allclose(found["logits"], expected["logits"], atol=0.01)


@pytest.mark.long
@pytest.mark.parametrize("service", ["standalone"], indirect=True)
def test_failing_request_disturbs_no_other(service: Any, client: ModuleType, story: Callable[..., Any]) -> None:
    with story() as other:
        parts = [next(other)]
        failing = client.generate(service.url, "It is warm. " * 123 + STORY)  # 508 tokens
        *_, last = itertools.islice(failing, 4)
        with pytest.raises(client.StreamError, match="exceed 512 tokens"):
            next(failing)
        while parts[-1]["step"] < last["step"] + 2:
            parts.append(next(other))
    assert text_of(parts).startswith(STORY_START)
    assert [part["batch"] for part in parts[-2:]] == [2, 1]  # the step with the error, and the next one


@pytest.mark.long
@pytest.mark.parametrize("service", ["standalone"], indirect=True)
def test_slow_reader_disturbs_no_other(story: Callable[..., Any]) -> None:
    # With logits, each part has about 1 MB, so all buffers are soon full.
    with story(logits=True) as slow:
        slow_parts = [next(slow)]
        with story() as other:
            parts = list(itertools.islice(other, 10))
            while parts[-1]["batch"] > 1:
                parts.append(next(other))
        # The slow request was left out of the latest step. It continues when its client reads.
        while len(slow_parts) < 10 or slow_parts[-1]["step"] < parts[-1]["step"]:
            slow_parts.append(next(slow) | {"logits": None})
    assert text_of(parts).startswith(STORY_START)
    assert text_of(slow_parts).startswith(STORY_START)


def test_leaving_request_disturbs_no_other(story: Callable[..., Any]) -> None:
    with story() as other:
        parts = [next(other)]
        with story() as leaving:
            first = next(leaving)
            assert first["batch"] > 1
        # If the second request were not cancelled, it would stay in the batch until the first one ends.
        while len(parts) < 10 or parts[-1]["step"] < first["step"] or parts[-1]["batch"] > 1:
            parts.append(next(other))
    assert text_of(parts).startswith(STORY_START)


@pytest.mark.parametrize(
    ("data", "message"),
    [({"prompt": "Hello", "max_tokens": 0}, "$.max_tokens"), ({"prompt": "word " * 600}, "use fewer than 512")],
)
def test_invalid_request_is_rejected(service: Any, post: Callable[..., Any], data: Any, message: str) -> None:
    status, _, text = post(f"{service.url}/inference", json.dumps(data).encode())
    assert status == 422 and message in text.decode(), text


@pytest.mark.long
def test_preload_does_not_change_results(compare_preload, require_model, client):
    require_model(language_model.download)
    compare_preload(lambda url: list(client.generate(url, QUESTION, max_tokens=3, logits=True)))


def test_batches_do_not_change_answers(service: Any, check_batches: Callable[..., None]) -> None:
    samples = [{"prompt": prompt, "max_tokens": 3} for prompt in (QUESTION, STORY, "Hello!")]
    check_batches(f"{service.url}/inference", samples, "-c4", "--ignore=batch")
