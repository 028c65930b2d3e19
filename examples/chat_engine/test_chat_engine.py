"""Tests a language model behind an engine, with OpenAI's client."""

from collections.abc import Callable, Iterator
from pathlib import Path
from types import ModuleType
from typing import Any

import chat_model
import openai
import pytest
import yaml

HERE = Path(__file__).parent
CLIENT = HERE.parent / "chat/client.py"
QUESTION = "Name the capital of France."
ANSWER = "The capital of France is Paris."


@pytest.fixture(
    scope="module",
    params=[("server.py", "standalone"), pytest.param(("pipeline.yaml", "cluster"), marks=pytest.mark.long)],
    ids="-".join,
)
def service(request: pytest.FixtureRequest, serve: Callable[..., Any], require_model: Any) -> Iterator[Any]:
    require_model(chat_model.download)
    file, mode = request.param
    with serve(HERE / file, mode) as running:
        yield running


def test_answer_is_streamed(service: Any, client: ModuleType) -> None:
    parts = list(client.ask(service.url, QUESTION))
    assert len(parts) > 3 and "".join(parts) == ANSWER


def test_conversations_run_in_parallel(
    service: Any, client: ModuleType, map_concurrently: Callable[..., list[Any]]
) -> None:
    # With one replica, the last two wait until the engine can process another request.
    capitals = {
        "France": "Paris",
        "Italy": "Rome",
        "Japan": "Tokyo",
        "Spain": "Madrid",
        "Germany": "Berlin",
        "Egypt": "Cairo",
    }
    questions = [f"What is the capital of {country}?" for country in capitals]
    answers = map_concurrently(lambda question: "".join(client.ask(service.url, question, max_tokens=6)), questions)
    assert answers == [f"The capital of {country} is {capital}" for country, capital in capitals.items()]


def test_client_gets_errors_of_the_engine(service: Any, client: ModuleType) -> None:
    with pytest.raises(openai.BadRequestError, match="context size"):
        list(client.ask(service.url, "word " * 5000))


def test_both_engines_serve_the_model_name_of_the_client(service: Any, client: ModuleType) -> None:
    assert [model.id for model in client.connect(service.url).models.list()] == [client.MODEL]
    # vLLM rejects requests for other names.
    (stage,) = yaml.safe_load((HERE / "vllm.yaml").read_text())["stages"]
    assert f"--served-model-name {client.MODEL} " in stage["engine"]
