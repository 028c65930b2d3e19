"""Tests the package `openai`."""

import openai
import pytest
from documented import ANSWER, CHAT_TOKENS, HELLO_TOKENS, MESSAGES, PROMPT, URL, run_snippet


@pytest.fixture
def client(key):
    return openai.OpenAI(base_url=f"{URL}/v1", api_key=key)


def test_documented_code(counts, capsys):
    usage = run_snippet("OpenAI")["answer"].usage
    assert capsys.readouterr().out == f"{ANSWER}\n"
    counts.assert_added(qwen=(usage.prompt_tokens, usage.completion_tokens), minilm=HELLO_TOKENS)


def test_default_stream_is_counted_and_has_a_choice_in_each_chunk(client, counts):
    chunks = client.chat.completions.create(model="qwen", messages=MESSAGES, stream=True)
    assert "".join(chunk.choices[0].delta.content or "" for chunk in chunks) == ANSWER
    counts.assert_added(qwen=CHAT_TOKENS)


def test_stream_that_asks_for_usage_gets_it(client, counts):
    options = {"include_usage": True}
    *_, last = client.chat.completions.create(model="qwen", messages=MESSAGES, stream=True, stream_options=options)
    counts.assert_added(qwen=(last.usage.prompt_tokens, last.usage.completion_tokens))


@pytest.mark.only("llama")
def test_text_completions(client, counts):
    chunks = client.completions.create(model="qwen", prompt=PROMPT, stream=True)
    assert "".join(chunk.choices[0].text for chunk in chunks) == ANSWER
    counts.assert_added(qwen=CHAT_TOKENS)


@pytest.mark.only("llama")
@pytest.mark.parametrize("stream", [False, True])
def test_responses(client, counts, stream):
    result = client.responses.create(model="qwen", input=PROMPT, stream=stream)
    response = list(result)[-1].response if stream else result
    assert response.output_text == ANSWER
    counts.assert_added(qwen=(response.usage.input_tokens, response.usage.output_tokens))


def test_default_encoding_has_the_same_vectors_as_float(client, counts):
    default = client.embeddings.create(model="minilm", input=["Hello", PROMPT])
    plain = client.embeddings.create(model="minilm", input=["Hello", PROMPT], encoding_format="float")
    first, second = (item.embedding for item in plain.data)
    assert first != second
    assert [item.embedding for item in default.data] == [pytest.approx(first), pytest.approx(second)]
    counts.assert_added(minilm=(default.usage.prompt_tokens + plain.usage.prompt_tokens, 0))


@pytest.mark.only("workers")
def test_vector_with_nan_is_an_error(client):
    with pytest.raises(openai.InternalServerError, match=r"`input\[1\]` has NaN"):
        client.embeddings.create(model="minilm", input=["Hello", "overflow"])


def test_models_are_listed(client):
    assert [model.id for model in client.models.list()] == ["minilm", "qwen", "reranker"]
    assert client.models.retrieve("qwen").id == "qwen"


def test_errors_have_their_classes(client):
    with pytest.raises(openai.AuthenticationError):
        client.with_options(api_key="wrong").chat.completions.create(model="qwen", messages=MESSAGES)
    with pytest.raises(openai.NotFoundError) as error:
        client.chat.completions.create(model="other", messages=MESSAGES)
    assert error.value.code == "model_not_found"
