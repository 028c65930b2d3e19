"""Tests the package `cohere`, whose paths begin with `/v2`."""

import cohere
import pytest
from documented import ANSWER, MESSAGES, URL, run_snippet


@pytest.fixture
def client(key):
    return cohere.ClientV2(base_url=URL, api_key=key)


def test_documented_code(counts):
    ranking = run_snippet("Cohere")["ranking"]
    assert sorted(result.index for result in ranking.results) == [0, 1]
    # llama.cpp reports tokens in OpenAI's form, which the client keeps as an unknown field.
    read = ranking.meta.tokens.input_tokens if ranking.meta else ranking.usage["prompt_tokens"]
    counts.assert_added(reranker=(read, 0))


@pytest.mark.only("workers")
def test_chat(client, counts):
    answer = client.chat(model="qwen", messages=MESSAGES)
    assert answer.message.content[0].text == ANSWER
    counts.assert_added(qwen=(answer.usage.tokens.input_tokens, answer.usage.tokens.output_tokens))


@pytest.mark.only("workers")
def test_stream(client, counts):
    *parts, end = (event.delta for event in client.chat_stream(model="qwen", messages=MESSAGES))
    assert "".join(part.message.content.text for part in parts) == ANSWER
    counts.assert_added(qwen=(end.usage.tokens.input_tokens, end.usage.tokens.output_tokens))


@pytest.mark.only("workers")
def test_embeddings(client, counts):
    result = client.embed(model="minilm", texts=["Hello"], input_type="search_query")
    assert result.embeddings.float_ == [[5, 0.5]]
    counts.assert_added(minilm=(result.meta.billed_units.input_tokens, 0))


def test_models_are_listed(client):
    assert [model.name for model in client.models.list().models] == ["minilm", "qwen", "reranker"]


def test_errors_have_their_classes(client):
    with pytest.raises(cohere.UnauthorizedError):
        cohere.ClientV2(base_url=URL, api_key="wrong").rerank(model="reranker", query="a", documents=["b"])
    with pytest.raises(cohere.NotFoundError, match="other"):
        client.rerank(model="other", query="a", documents=["b"])
