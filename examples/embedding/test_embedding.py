"""Compares the responses to OpenAI's client with the results of sentence-transformers."""

import base64
import json
from pathlib import Path

import numpy
import openai
import pytest
from kit import call, wait_until

SCRIPT = Path(__file__).with_name("server.py")
MODEL = "sentence-transformers/all-MiniLM-L6-v2"
TEXTS = ["A cat sits on the mat.", "hello " * 400, "", "naïve café — 東京", "It is warm. " * 20, "Two words"]


@pytest.fixture(scope="module")
def expected(require_hub):
    require_hub(MODEL)
    from sentence_transformers import SentenceTransformer

    model = SentenceTransformer(MODEL)
    return {text: model.encode(text) for text in TEXTS}


@pytest.fixture(scope="module", params=["standalone", pytest.param("cluster", marks=pytest.mark.long)])
def api(request, serve, expected):
    with serve(SCRIPT, request.param) as service:
        yield openai.OpenAI(base_url=f"{service.url}/v1", api_key="any", max_retries=0)


@pytest.fixture
def embeddings(api):
    return api.embeddings


def check(response, texts, expected):
    assert [item.index for item in response.data] == list(range(len(texts)))
    numpy.testing.assert_allclose([item.embedding for item in response.data], [expected[t] for t in texts], atol=1e-5)


def test_example_has_at_most_25_lines():
    assert len(SCRIPT.read_text().splitlines()) <= 25


@pytest.mark.parametrize("options", [{}, {"encoding_format": "float"}], ids=["default", "float"])
def test_text_and_list_get_the_vectors_of_the_library(embeddings, expected, options):
    check(embeddings.create(model="any", input=TEXTS[0], **options), TEXTS[:1], expected)
    check(embeddings.create(model="any", input=TEXTS, **options), TEXTS, expected)


def test_base64_contains_32_bit_floats(embeddings, expected):
    (item,) = embeddings.create(model="any", input=TEXTS[0], encoding_format="base64").data
    numpy.testing.assert_allclose(
        numpy.frombuffer(base64.b64decode(item.embedding), "<f4"), expected[TEXTS[0]], atol=1e-5
    )


def test_usage_counts_the_tokens_that_the_model_reads(embeddings):
    usage = embeddings.create(model="any", input=TEXTS[:2]).usage
    assert usage.prompt_tokens == usage.total_tokens == 9 + 256


def test_concurrent_lists_get_their_own_vectors(embeddings, expected, map_concurrently):
    lists = [TEXTS[start:] + TEXTS[2:start] for start in range(len(TEXTS))] + [TEXTS[2:4] * 50]
    responses = map_concurrently(lambda texts: embeddings.create(model="any", input=texts), lists)
    for texts, response in zip(lists, responses, strict=True):
        check(response, texts, expected)


def test_bulk_work_gets_the_same_vectors(api, expected):
    line = {"method": "POST", "url": "/v1/embeddings"}
    lines = [json.dumps(line | {"custom_id": str(index), "body": {"input": text}}) for index, text in enumerate(TEXTS)]
    file = api.files.create(file=("texts.jsonl", "\n".join(lines).encode()), purpose="batch")
    batch = api.batches.create(input_file_id=file.id, endpoint="/v1/embeddings", completion_window="24h")
    output = wait_until(lambda: api.batches.retrieve(batch.id).output_file_id, "the end of the batch")
    results = sorted(map(json.loads, api.files.content(output).iter_lines()), key=lambda result: result["custom_id"])
    vectors = [result["response"]["body"]["data"][0]["embedding"] for result in results]
    numpy.testing.assert_allclose(vectors, [expected[text] for text in TEXTS], atol=1e-5)


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"input": []}, "at least one text"),
        ({"input": [[1, 2]]}, "send texts"),
        ({"input": ["a"] * 2049}, "more than 2048 items"),
        ({"input": "a", "dimensions": 100}, "the model has 384"),
    ],
)
def test_client_shows_the_message_of_an_error(embeddings, options, message):
    with pytest.raises(openai.UnprocessableEntityError, match=message) as raised:
        embeddings.create(model="any", **options)
    assert message in raised.value.body["message"]


@pytest.mark.long
def test_preload_does_not_change_results(compare_preload, require_hub):
    require_hub(MODEL)
    compare_preload(lambda url: call(f"{url}/v1/embeddings", {"model": "any", "input": TEXTS}))


def test_batches_do_not_change_answers(api, check_batches):
    check_batches(f"{api.base_url}embeddings", [{"model": "any", "input": text} for text in [*TEXTS[2:], TEXTS[:1]]])
