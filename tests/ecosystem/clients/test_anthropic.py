"""Tests the package `anthropic`."""

import anthropic
import pytest
from documented import ANSWER, CHAT_TOKENS, MESSAGES, URL, run_snippet


@pytest.fixture
def client(key):
    return anthropic.Anthropic(base_url=URL, api_key=key)


def tokens(usage):
    cached = (usage.cache_read_input_tokens or 0) + (usage.cache_creation_input_tokens or 0)
    return usage.input_tokens + cached, usage.output_tokens


def test_documented_code(counts, capsys):
    usage = run_snippet("Anthropic")["answer"].usage
    assert capsys.readouterr().out == f"{ANSWER}\n"
    counts.assert_added(qwen=tokens(usage))


def test_stream_is_counted_with_its_cached_tokens(client, counts):
    for _ in range(2):
        with client.messages.stream(model="qwen", max_tokens=3, messages=MESSAGES) as stream:
            assert "".join(stream.text_stream) == ANSWER
            usage = stream.get_final_message().usage
        counts.assert_added(qwen=tokens(usage))
    assert usage.cache_read_input_tokens > 0


@pytest.mark.only("llama")
def test_counting_a_prompt_uses_no_tokens(client, counts):
    assert client.messages.count_tokens(model="qwen", messages=MESSAGES).input_tokens == CHAT_TOKENS[0]
    counts.assert_added()


def test_models_are_listed(client):
    assert [model.display_name for model in client.models.list()] == ["minilm", "qwen", "reranker"]
    assert client.models.retrieve("qwen").type == "model"


def test_errors_have_their_classes(client):
    with pytest.raises(anthropic.AuthenticationError):
        client.with_options(api_key="wrong").messages.create(model="qwen", max_tokens=3, messages=MESSAGES)
    with pytest.raises(anthropic.NotFoundError, match="other"):
        client.messages.create(model="other", max_tokens=3, messages=MESSAGES)
