"""Compares the answers to OpenAI's client with those of transformers."""

from pathlib import Path

import openai
import pytest

from examples.conftest import LONG_MODES

SCRIPT = Path(__file__).with_name("server.py")
MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
QUESTION = "Name the capital of France."


@pytest.fixture(scope="module")
def expected(require_hub):
    require_hub(MODEL)
    from transformers import pipeline

    generate = pipeline("text-generation", MODEL, dtype="float32")
    (result,) = generate([{"role": "user", "content": QUESTION}], do_sample=False, max_new_tokens=20)
    answer = result["generated_text"][-1]["content"]
    assert "Paris" in answer
    return answer


@pytest.fixture(scope="module", params=LONG_MODES)
def service(request, serve, expected):
    with serve(SCRIPT, request.param) as running:
        yield running


@pytest.fixture
def ask(service, client):
    def send(question, **options):
        messages = [{"role": "user", "content": question}]
        return client.connect(service.url).chat.completions.create(model="any", messages=messages, **options)

    return send


def test_streamed_answer_equals_that_of_the_library(ask, expected):
    choices = [chunk.choices[0] for chunk in ask(QUESTION, temperature=0, stream=True)]
    assert len(choices) > 3 and "".join(choice.delta.content or "" for choice in choices) == expected
    assert [choice.delta.role for choice in choices] == ["assistant"] + [None] * (len(choices) - 1)
    assert [choice.finish_reason for choice in choices] == [None] * (len(choices) - 1) + ["stop"]


def test_single_answer_ends_at_its_limit(ask, expected):
    (choice,) = ask(QUESTION, temperature=0, max_completion_tokens=3).choices
    assert (choice.message.content.split(), choice.finish_reason) == (expected.split()[:3], "length")


def test_client_prints_the_answer(service, expected, run_client):
    assert run_client(service.url, QUESTION) == f"{expected}\n"


@pytest.mark.parametrize("stream", [False, True])
def test_client_shows_the_message_of_an_error(ask, stream):
    with pytest.raises(openai.BadRequestError, match="maximum context length is 2048"):
        ask("word " * 3000, stream=stream)


def test_sampled_answer_ends_before_a_stop_sequence(ask, expected):
    answer = ask(QUESTION, temperature=2, top_p=0, stop="tal of")
    assert answer.choices[0].message.content == expected.partition("tal of")[0] == "The capi"
    assert answer.usage.completion_tokens == 3 and answer.usage.prompt_tokens > len(QUESTION.split())


def test_example_is_short():
    assert len(SCRIPT.read_text().splitlines()) <= 35


@pytest.mark.long
def test_preload_does_not_change_results(compare_preload, require_hub, run_client):
    require_hub(MODEL)
    compare_preload(lambda url: run_client(url, QUESTION))
