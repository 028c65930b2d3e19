"""Tests the packages `langchain-openai` and `langchain-anthropic`."""

import openai
import pytest
from documented import ANSWER, CHAT_TOKENS, HELLO_TOKENS, PROMPT, URL, run_snippet
from langchain_anthropic import ChatAnthropic
from langchain_core.exceptions import ContextOverflowError
from langchain_core.tools import tool
from langchain_openai import ChatOpenAI, OpenAIEmbeddings


def embeddings(key, **options):
    return OpenAIEmbeddings(model="minilm", base_url=f"{URL}/v1", api_key=key, **options)


def tokens(message):
    return message.usage_metadata["input_tokens"], message.usage_metadata["output_tokens"]


def test_documented_code_is_counted_although_it_asks_for_no_usage(counts, capsys):
    run_snippet("LangChain")
    assert capsys.readouterr().out == ANSWER
    counts.assert_added(qwen=CHAT_TOKENS, minilm=HELLO_TOKENS)


@pytest.mark.parametrize(("chat", "path"), [(ChatOpenAI, "/v1"), (ChatAnthropic, "")])
def test_chat(key, counts, chat, path):
    answer = chat(model="qwen", base_url=URL + path, api_key=key, max_tokens=3).invoke(PROMPT)
    assert answer.text == ANSWER
    counts.assert_added(qwen=tokens(answer))


def test_anthropic_stream_is_counted_although_langchain_reads_only_its_last_usage(key, counts):
    first, *rest = ChatAnthropic(model="qwen", base_url=URL, api_key=key, max_tokens=3).stream(PROMPT)
    answer = first + rest
    assert answer.text == ANSWER
    read, written = tokens(answer)
    assert read < CHAT_TOKENS[0], "LangChain now reads all input tokens: remove the row from docs/guides/clients.md"
    counts.assert_added(qwen=(CHAT_TOKENS[0], written))


def test_stream_with_usage(key, counts):
    first, *rest = ChatOpenAI(model="qwen", base_url=f"{URL}/v1", api_key=key, stream_usage=True).stream(PROMPT)
    answer = first + rest
    assert answer.text == ANSWER
    counts.assert_added(qwen=tokens(answer))


@pytest.mark.only("workers")
@pytest.mark.parametrize("streaming", [False, True])
def test_mixin_calls_tools_and_reads_their_results(key, counts, streaming):
    @tool
    def double(number: int) -> int:
        """Doubles a number."""
        return 2 * number

    chat = ChatOpenAI(model="qwen", base_url=f"{URL}/v1", api_key=key, streaming=streaming).bind_tools([double])
    calls = chat.invoke(PROMPT)
    counts.assert_added(qwen=tokens(calls))
    results = [double.invoke(call) for call in calls.tool_calls]
    assert [result.content for result in results] == ["84", "86", "88"]
    answer = chat.invoke([PROMPT, calls, *results])
    assert answer.text == " 89 90 91"
    counts.assert_added(qwen=tokens(answer))


@pytest.mark.only("workers")
def test_long_chat_has_its_error_class(key):
    with pytest.raises(ContextOverflowError):
        ChatOpenAI(model="qwen", base_url=f"{URL}/v1", api_key=key).invoke(PROMPT * 20)


@pytest.mark.only("workers")
def test_mixin_accepts_the_default_of_1000_texts_in_a_request(key, counts):
    texts = ["a" * (number % 7) for number in range(1001)]
    vectors = embeddings(key, check_embedding_ctx_length=False).embed_documents(texts)
    assert vectors == [[len(text), 0.5] for text in texts]
    counts.assert_added(minilm=(len("".join(texts)), 0))


@pytest.mark.only("workers")
def test_mixin_rejects_tiktoken_ids_and_names_the_setting(key):
    with pytest.raises(openai.UnprocessableEntityError, match="set check_embedding_ctx_length=False"):
        embeddings(key).embed_query("Hello")


@pytest.mark.only("llama")
def test_llama_reads_tiktoken_ids_as_another_text_as_the_docs_warn(key, counts):
    # "a" has the ID 64 in tiktoken.
    right, other = embeddings(key, check_embedding_ctx_length=False).embed_documents(["a", " 64"])
    assert embeddings(key).embed_query("a") == pytest.approx(other) != right
    counts.assert_added(minilm=(3, 0))
    with pytest.raises(openai.APIStatusError, match="invalid tokens"):
        embeddings(key).embed_query("Hello")
