"""Hot path. Encodes the outputs of a request, as its client has asked for them."""

import functools
import json
from typing import Any

from mosec import errors
from mosec._batching.result_encoder import ResultEncoder
from mosec._tensors import values
from mosec._tensors.requests import LENGTH_HEADER, TensorRequest
from mosec._tensors.signature import Arrays, Tensor
from mosec.context import Context, RequestState

# Same as the result of `pack_head`, followed by the JSON.
_BINARY_START = f"200\n{LENGTH_HEADER}:%d\ncontent-type:application/octet-stream\n\n%b".encode()


class TensorEncoder(ResultEncoder):
    def encode(self, flags: int, result: tuple[TensorRequest, Arrays] | bytes) -> tuple[int, Any]:
        """The payload may refer to the arrays, so it must be sent before the next call of `forward`."""
        if not isinstance(result, tuple):  # a description of the model
            return errors.OK, result
        request, arrays = result
        if not request.head.outputs:
            return super().encode(flags, arrays)
        text, pieces = encode_outputs(flags, request, arrays)
        return (errors.RESPONSE, [_BINARY_START % (len(text), text), *pieces]) if pieces else (errors.OK, text)


def encode_outputs(flags: int, request: TensorRequest, arrays: Arrays) -> tuple[bytes, list[Any]]:
    """Returns the JSON of a response, and the binary data that follows it."""
    entries, pieces = [], []
    for tensor, is_binary in request.head.outputs:
        array = arrays[tensor.name]
        if is_binary:
            pieces.append(data := values.to_binary(tensor, array))
            entries.append(_entry(tensor, array.shape, len(data)))
        else:
            entries.append(b'%b,"data":%b}' % (_entry(tensor, array.shape)[:-1], values.to_json(tensor, array)))
    parameters = b""
    if request.warning:
        parameters = b'"parameters":{"warning":%b},' % json.dumps(request.warning).encode()
    return b"".join((b"{", request.id, parameters, _model_members(flags), b",".join(entries), b"]}")), pieces


def model_name(flags: int) -> str:
    """`flags`: those of a request, which contain its route."""
    return Context(RequestState(flags=flags)).path.rpartition("/")[2]


@functools.cache
def _model_members(flags: int) -> bytes:
    return b'"model_name":%b,"model_version":"1","outputs":[' % json.dumps(model_name(flags)).encode()


@functools.lru_cache(4096)
def _entry(tensor: Tensor, shape: tuple[int, ...], binary_bytes: int | None = None) -> bytes:
    entry: dict[str, Any] = {"name": tensor.name, "datatype": tensor.datatype, "shape": shape}
    if binary_bytes is not None:
        entry["parameters"] = {"binary_data_size": binary_bytes}
    return json.dumps(entry, separators=(",", ":")).encode()
