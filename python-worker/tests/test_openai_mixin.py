"""Tests `OpenAIEmbeddingsMixin` without a model. examples/embedding tests it with one, and with OpenAI's client."""

import base64

import numpy
import pytest

from mosec import ServerError, ValidationError
from mosec.mixin import OpenAIEmbeddingsMixin

MIXIN = OpenAIEmbeddingsMixin()


@pytest.mark.parametrize("convert", [list, numpy.float16, numpy.float64], ids=["list", "float16", "float64"])
def test_vectors_of_any_type_have_the_same_response(convert):
    request = {"input": ["a", "b"], "model": "m", "dimensions": 2, "encoding_format": None, "user": "u"}
    assert MIXIN.split_request(request) == ["a", "b"]
    rows = [[0.5, -2], [0, 3]]
    vectors = [convert(row) for row in rows]
    assert MIXIN.join_results(request, vectors) == {
        "object": "list",
        "data": [{"object": "embedding", "index": index, "embedding": row} for index, row in enumerate(rows)],
        "model": "m",
        "usage": {"prompt_tokens": 0, "total_tokens": 0},
    }
    data = MIXIN.join_results(request | {"encoding_format": "base64"}, vectors)["data"]
    assert [numpy.frombuffer(base64.b64decode(item["embedding"]), "<f4").tolist() for item in data] == rows


@pytest.mark.parametrize("encoding", ["float", "base64"])
@pytest.mark.parametrize("convert", [list, numpy.float16], ids=["list", "float16"])
@pytest.mark.parametrize("row", [[1, numpy.nan], [-numpy.inf, 1], [numpy.inf, -numpy.inf]], ids=str)
def test_vector_that_is_not_finite_is_an_error(row, convert, encoding):
    largest = convert([65504, 65504])  # its sum is infinite in float16
    with pytest.raises(ServerError, match=r"`input\[1\]` has NaN or infinity"):
        MIXIN.join_results({"input": ["a", "b"], "encoding_format": encoding}, [largest, convert(row)])


def test_matrix_is_sent_if_it_is_finite():
    assert MIXIN.join_results({"input": "a"}, [numpy.eye(2)])["data"][0]["embedding"] == [[1, 0], [0, 1]]
    with pytest.raises(ServerError):
        MIXIN.join_results({"input": "a"}, [numpy.array([[1], [numpy.nan]])])


@pytest.mark.parametrize(
    ("body", "message"),
    [
        (["a"], "expected an object"),
        ({}, "as `input`, found None"),
        ({"input": []}, r"as `input`, found \[\]"),
        ({"input": [1, 2]}, r"`input\[0\]`, found 1: send texts"),
        ({"input": [[1, 2]]}, "In LangChain, set check_embedding_ctx_length=False"),
        ({"input": ["a", None]}, r"`input\[1\]`, found None$"),
        ({"input": ["a", "b\ud83d"]}, r"`input\[1\]` has half of a character at 1"),
        ({"input": "a", "encoding_format": ["hex"] * 999}, r"`encoding_format`, found .{50}$"),
        ({"input": "a", "model": 1}, "as `model`, found 1"),
        ({"input": "a", "dimensions": 3}, "`dimensions` is 3, but the model has 2"),
    ],
)
def test_invalid_request_is_rejected(body, message):
    with pytest.raises(ValidationError, match=message):
        MIXIN.join_results(body, [[1.0, 2.0] for _ in MIXIN.split_request(body)])


@pytest.mark.parametrize("vector", [[3, 4, 12], numpy.float16([[3, 4, 12]])], ids=["list", "row"])
def test_model_that_supports_it_serves_shorter_vectors(vector):
    mixin = type("Short", (OpenAIEmbeddingsMixin,), {"supports": ("dimensions",)})()

    def embed(dimensions, vector=vector):
        request = {"input": "a", "dimensions": dimensions, "encoding_format": "base64"}
        return numpy.frombuffer(base64.b64decode(mixin.join_results(request, [vector])["data"][0]["embedding"]), "<f4")

    assert embed(2) == pytest.approx([0.6, 0.8])
    assert embed(3).tolist() == embed(None).tolist() == [3, 4, 12]
    assert embed(2, [0, 0, 1]).tolist() == [0, 0]
    for wrong in (0, -1, 4, "2", 1.5):
        with pytest.raises(ValidationError, match="as `dimensions`"):
            embed(wrong)
    with pytest.raises(ValidationError, match="2 vectors for a text"):
        embed(None, numpy.eye(2))
