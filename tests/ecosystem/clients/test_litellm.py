"""Tests the package `litellm`, which sends the key in `x-api-key` for the API of Anthropic."""

import litellm
import pytest
from documented import ANSWER, CHAT_TOKENS, HELLO_TOKENS, MESSAGES, URL, run_snippet

# LiteLLM causes dozens of warnings about its own types.
pytestmark = pytest.mark.filterwarnings("ignore:Items? .* on TypedDict", "ignore::pydantic.PydanticDeprecationWarning")


@pytest.fixture(params=[("openai", "/v1"), ("hosted_vllm", "/v1"), ("anthropic", "")], ids=lambda pair: pair[0])
def chat(request, key):
    """The arguments of `completion` for each provider."""
    provider, path = request.param
    return {"model": f"{provider}/qwen", "messages": MESSAGES, "max_tokens": 3, "api_base": URL + path, "api_key": key}


def tokens(response):
    return response.usage.prompt_tokens, response.usage.completion_tokens


def test_documented_code(counts, capsys):
    answer = run_snippet("LiteLLM")["answer"]
    assert ANSWER in capsys.readouterr().out.splitlines()
    counts.assert_added(qwen=tokens(answer), minilm=HELLO_TOKENS)


def test_chat(chat, counts):
    answer = litellm.completion(**chat)
    assert answer.choices[0].message.content == ANSWER
    counts.assert_added(qwen=tokens(answer))


def test_default_stream(chat, counts):
    assert "".join(chunk.choices[0].delta.content or "" for chunk in litellm.completion(**chat, stream=True)) == ANSWER
    counts.assert_added(qwen=CHAT_TOKENS)


def test_stream_with_usage(chat, counts):
    *_, last = litellm.completion(**chat, stream=True, stream_options={"include_usage": True})
    counts.assert_added(qwen=tokens(last))


@pytest.mark.only("workers")
def test_long_chat_has_its_error_class(key):
    with pytest.raises(litellm.ContextWindowExceededError):
        litellm.completion("openai/qwen", [{"role": "user", "content": " 1" * 100}], api_base=f"{URL}/v1", api_key=key)


def test_wrong_key_has_its_error_class(chat):
    with pytest.raises(litellm.AuthenticationError):
        litellm.completion(**chat | {"api_key": "wrong"})


@pytest.mark.parametrize("provider", ["openai", "hosted_vllm"])
def test_embeddings(key, counts, provider):
    result = litellm.embedding(f"{provider}/minilm", ["Hello", "Hi"], api_base=f"{URL}/v1", api_key=key)
    assert [type(item["embedding"][0]) for item in result.data] == [float, float]
    counts.assert_added(minilm=tokens(result))


def test_rerank(key, counts):
    ranking = litellm.rerank("cohere/reranker", "a", ["b", "cd"], api_base=URL, api_key=key)
    assert sorted(result["index"] for result in ranking.results) == [0, 1]
    counts.assert_added(reranker=(len("ab") + len("acd"), 0))
