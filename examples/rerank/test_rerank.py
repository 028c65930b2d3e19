"""Compares the rankings of the service with those of sentence-transformers."""

import json
from pathlib import Path

import pytest
from kit import call

from examples.conftest import LONG_MODES

MODEL = "cross-encoder/ms-marco-MiniLM-L6-v2"
# Each query is answered by the document at the same position.
QUERIES = ["How do I cook rice?", "What is the capital of France?", "What do cats eat?"]
DOCUMENTS = ["Boil rice in water for 15 minutes.", "Paris is the capital of France.", "Cats eat meat.", "", "no " * 600]


@pytest.fixture(scope="module")
def expected(require_hub):
    require_hub(MODEL)
    from sentence_transformers import CrossEncoder
    from torch.nn import Sigmoid

    model = CrossEncoder(MODEL, activation_fn=Sigmoid())
    return [model.rank(query, DOCUMENTS, batch_size=1) for query in QUERIES]


@pytest.fixture(scope="module", params=LONG_MODES)
def url(request, serve, expected):
    with serve(Path(__file__).with_name("server.py"), request.param) as service:
        yield f"{service.url}/v1/rerank"


@pytest.fixture
def rerank(url, post):
    def send(**fields):
        status, _, body = post(url, json.dumps(fields).encode())
        return json.loads(body)["results"] if status == 200 else (status, body.decode())

    return send


def test_concurrent_queries_get_the_rankings_of_the_library(rerank, expected, map_concurrently):
    rankings = map_concurrently(lambda query: rerank(query=query, documents=DOCUMENTS), QUERIES)
    assert [ranking[0]["index"] for ranking in rankings] == [0, 1, 2]
    for ranking, hits in zip(rankings, expected, strict=True):
        assert ranking == [
            {"index": hit["corpus_id"], "relevance_score": pytest.approx(hit["score"], rel=1e-3)} for hit in hits
        ]


def test_number_of_results(rerank):
    assert [match["index"] for match in rerank(query=QUERIES[1], documents=DOCUMENTS[:3], top_n=1)] == [1]
    assert rerank(query=QUERIES[1], documents=[]) == []


def test_invalid_request_is_rejected(rerank):
    status, message = rerank(query="a", documents=["b", 1])
    assert status == 422 and "`documents[1]`" in message


@pytest.mark.long
def test_preload_does_not_change_results(compare_preload, require_hub):
    require_hub(MODEL)
    compare_preload(lambda url: call(f"{url}/v1/rerank", {"query": QUERIES[0], "documents": DOCUMENTS})["results"])


def test_batches_do_not_change_answers(url, check_batches):
    check_batches(url, [{"query": query, "documents": DOCUMENTS[:4]} for query in QUERIES])
