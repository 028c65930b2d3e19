"""Requests and responses in the format of OpenAI's embeddings API."""

import base64
import math
import struct
from typing import Any

from mosec.errors import ServerError, ValidationError
from mosec.mixin._apis.fields import check_characters

_FORMATS = ("float", "base64")
_TOKENS_HINT = ": send texts, because tokens differ between models. In LangChain, set check_embedding_ctx_length=False"


class OpenAIEmbeddingsMixin:
    """Serves embeddings to the clients of OpenAI's API.

    If `max_batch_size` is above 1, `forward` gets texts and returns a vector for each. Otherwise it gets one text.
    """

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
        size = len(vectors[0])
        if (wanted := request.get("dimensions")) not in (None, size):
            raise ValidationError(f"`dimensions` is {wanted!r:.50}, but the model has {size}: leave it out")
        encode = _as_base64 if request.get("encoding_format") == "base64" else list
        rows = (_as_list(vector, index) for index, vector in enumerate(vectors))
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


def _as_base64(vector: list[float]) -> str:
    """Clients expect 32-bit floats in little-endian order, whatever the precision of the model is."""
    return base64.b64encode(struct.pack(f"<{len(vector)}f", *vector)).decode()
