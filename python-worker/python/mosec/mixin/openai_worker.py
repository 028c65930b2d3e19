"""Requests and responses in the format of OpenAI's embeddings API."""

import base64
import math
import struct
from collections.abc import Collection
from typing import Any

from mosec.errors import ServerError, ValidationError
from mosec.mixin._apis.fields import COUNT, check_characters, read

_FORMATS = ("float", "base64")
_TOKENS_HINT = ": send texts, because tokens differ between models. In LangChain, set check_embedding_ctx_length=False"


class OpenAIEmbeddingsMixin:
    """Serves embeddings to the clients of OpenAI's API.

    If `max_batch_size` is above 1, `forward` gets texts and returns a vector for each. Otherwise it gets one text.
    """

    #: With `dimensions`, clients can ask for shorter vectors. The model must be trained for this (Matryoshka).
    supports: Collection[str] = ()

    def count_tokens(self, texts: list[str]) -> int:
        """Returns the number of tokens of a request, for `usage` in its response. The default is 0."""
        return 0

    def split_request(self, request: Any) -> list[str]:
        texts = _texts(request)
        if (name := request.get("encoding_format")) not in (None, *_FORMATS):
            raise ValidationError(f"expected one of {_FORMATS} as `encoding_format`, found {name!r:.50}")
        if not isinstance(model := request.get("model", ""), str):
            raise ValidationError(f"expected a text as `model`, found {model!r:.50}")
        for index, text in enumerate(texts):
            _check_text(text, index)
        return texts

    def join_results(self, request: Any, vectors: list[Any]) -> dict[str, Any]:
        encode = _as_base64 if request.get("encoding_format") == "base64" else list
        rows = (_as_list(vector, index) for index, vector in enumerate(vectors))
        if (wanted := request.get("dimensions")) not in (None, len(vectors[0])):
            rows = (_resize(_single(row), wanted, "dimensions" in self.supports) for row in rows)
        data = [{"object": "embedding", "index": index, "embedding": encode(row)} for index, row in enumerate(rows)]
        tokens = self.count_tokens(_texts(request))
        usage = {"prompt_tokens": tokens, "total_tokens": tokens}
        return {"object": "list", "data": data, "model": request.get("model", ""), "usage": usage}


def _texts(request: Any) -> list[Any]:
    if not isinstance(request, dict):
        raise ValidationError(f'expected an object such as {{"input": "a text"}}, found {request!r:.50}')
    texts = request.get("input")
    if isinstance(texts, str):
        return [texts]
    if not isinstance(texts, list) or not texts:
        raise ValidationError(f"expected a text or a list of at least one text as `input`, found {texts!r:.50}")
    return texts


def _check_text(text: Any, index: int) -> None:
    if not isinstance(text, str):
        hint = _TOKENS_HINT if isinstance(text, int | list) else ""
        raise ValidationError(f"expected a text as `input[{index}]`, found {text!r:.50}{hint}")
    check_characters(text, f"input[{index}]")


def _as_list(vector: Any, index: int) -> list[float]:
    values: list[float] = vector.tolist() if hasattr(vector, "tolist") else [float(value) for value in vector]
    # JSON has no such numbers. With base64, they would reach the client's search index without any error.
    if not _is_finite(values):
        raise ServerError(
            f"the vector for `input[{index}]` has NaN or infinity: if the model uses float16, load it in bfloat16 or "
            "float32. If the text is empty, leave it out"
        )
    return values


def _is_finite(values: list[Any]) -> bool:
    """Also accepts a matrix, because some models return a vector for each token."""
    return all(map(_is_finite, values)) if values and isinstance(values[0], list) else math.isfinite(sum(values))


def _single(values: list[Any]) -> list[float]:
    """Also accepts the shape (1, n), which models return for a list of one text."""
    if not (values and isinstance(values[0], list)):
        return values
    if len(values) > 1:
        raise ValidationError(
            f"the model returns {len(values)} vectors for a text: set `encoding_format` to float, and no `dimensions`"
        )
    return _single(values[0])


def _resize(vector: list[float], wanted: Any, may_shorten: bool) -> list[float]:
    """A shortened vector has the length 1, like those of OpenAI."""
    if wanted == len(vector):
        return vector
    if not may_shorten:
        raise ValidationError(f"`dimensions` is {wanted!r:.50}, but the model has {len(vector)}: leave it out")
    start = vector[: read(wanted, COUNT | {"maximum": len(vector)}, "dimensions")]
    length = math.hypot(*start) or 1
    return [value / length for value in start]


def _as_base64(vector: list[float]) -> str:
    """Clients expect 32-bit floats in little-endian order, whatever the precision of the model is."""
    vector = _single(vector)
    return base64.b64encode(struct.pack(f"<{len(vector)}f", *vector)).decode()
