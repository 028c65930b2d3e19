"""Requests and responses in the format of Cohere's reranking, which vLLM, llama.cpp and Jina also use."""

import math
import os
from typing import Any

from mosec._responses.complete import JSON
from mosec.errors import ServerError
from mosec.mixin._apis import fields
from mosec.mixin._apis.fields import COUNT, FLAG, OBJECT, TEXT, Json, list_of, or_text, record

_DOCUMENT = record("text", text=TEXT)
_REQUEST = record(
    "query",
    "documents",
    query=TEXT | {"maxLength": 32_768},  # the model reads it once for each document
    documents=list_of(or_text(_DOCUMENT)),
    model=TEXT,
    top_n=COUNT,
    return_documents=FLAG,
)
_MATCH = record(index={"type": "integer"}, relevance_score={"type": "number"}, document=_DOCUMENT)
_RESPONSE = record("results", results=list_of(_MATCH), id=TEXT, model=TEXT, usage=OBJECT, meta=OBJECT)


class RerankMixin:
    """Ranks documents for the clients of Cohere's API.

    If `max_batch_size` is above 1, `forward` gets pairs of a query and a document, and returns a score for each.
    Otherwise it gets one pair.
    """

    max_request_items: int

    _mosec_schemas: Any = {JSON: _REQUEST}, {JSON: _RESPONSE}

    def count_tokens(self, pairs: list[tuple[str, str]]) -> int:
        """Returns the number of tokens of a request, for `usage` in its response. The default is 0."""
        return 0

    def cost(self, pair: tuple[str, str]) -> float:
        """Returns the cost of a pair for `max_batch_cost`. The default is its number of characters."""
        return sum(map(len, pair))

    def split_request(self, request: Any) -> list[tuple[str, str]]:
        if isinstance(request, dict) and isinstance(request.get("documents"), list):
            # One document above the limit is enough for the refusal, so the others need no check.
            request = request | {"documents": request["documents"][: int(self.max_request_items) + 1]}
        body = fields.read(request, _REQUEST)
        if body.get("rank_fields") not in (None, [], ["text"]):
            raise fields.unsupported("rank_fields", body["rank_fields"], "put all that counts into `text`")
        return _pairs(body)

    def join_results(self, request: Any, scores: list[Any]) -> Json:
        if any(score is None for score in scores):
            raise ServerError("`forward` returned None as a score: add a `return`")
        pairs = _pairs(request)
        results: list[Json] = []
        for index, score in enumerate(map(_to_score, scores)):
            if not math.isfinite(score):
                raise ServerError(f"the score for `documents[{index}]` is {score}: load the model in float32")
            document = {"document": {"text": pairs[index][1]}} if request.get("return_documents") else {}
            results.append({"index": index, "relevance_score": score} | document)
        results.sort(key=lambda result: -result["relevance_score"])
        tokens = self.count_tokens(pairs) if pairs else 0
        return {
            "results": results[: int(request.get("top_n") or len(results))],
            "id": os.urandom(12).hex(),
            "model": request.get("model") or "",
            # Cohere's clients read `meta`, and the others `usage`.
            "usage": {"prompt_tokens": tokens, "total_tokens": tokens},
            "meta": {"tokens": {"input_tokens": tokens}},
        }


def _to_score(result: Any) -> float:
    """Also accepts a row with one number, because the logits of a cross-encoder have the shape (n, 1)."""
    value = result.tolist() if hasattr(result, "tolist") else result
    while isinstance(value, list | tuple):
        if len(value) != 1:
            raise ServerError(f"expected one score for a document, found {len(value)}: return one column of the logits")
        (value,) = value
    return float(value)


def _pairs(body: Json) -> list[tuple[str, str]]:
    return [(body["query"], each if isinstance(each, str) else each["text"]) for each in body["documents"]]
