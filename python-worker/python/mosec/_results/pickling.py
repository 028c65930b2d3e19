"""Hot path. Pickles results for the next stage, without the data that their tensors do not show.

PyTorch pickles the whole memory behind a view. One row of a batch would carry the rows of all other requests.
"""

import io
import pickle
import sys
from typing import Any


def dumps(data: Any) -> bytes:
    """Same as `pickle.dumps` with the highest protocol, except for views of tensors."""
    if "torch" not in sys.modules:
        return pickle.dumps(data, pickle.HIGHEST_PROTOCOL)
    file = io.BytesIO()
    dump(data, file)
    return file.getvalue()


def dump(data: Any, file: Any) -> None:
    """Same as `dumps`, but writes to a file."""
    has_tensors = hasattr(sys.modules.get("torch"), "Tensor")
    (_TensorPickler if has_tensors else pickle.Pickler)(file, pickle.HIGHEST_PROTOCOL).dump(data)


class _TensorPickler(pickle.Pickler):
    def reducer_override(self, value: Any) -> Any:
        """Called for each object that is not of a built-in type."""
        torch = sys.modules["torch"]
        if not isinstance(value, torch.Tensor) or value.layout != torch.strided or value.is_nested:
            return NotImplemented
        # Subclasses that wrap other tensors have no memory of their own. The inner tensors get their own call.
        if type(value).__torch_dispatch__ is not torch.Tensor.__torch_dispatch__:
            return NotImplemented
        # A dimension with stride 0 repeats the same values, and must not be copied in full.
        distinct = value
        for dimension, stride in enumerate(value.stride()):
            if stride == 0 and value.shape[dimension] > 1:
                distinct = distinct.narrow(dimension, 0, 1)
        if distinct.numel() * value.element_size() == value.untyped_storage().nbytes():
            return NotImplemented
        copy = distinct.detach().clone().expand(value.shape).detach().requires_grad_(value.requires_grad)
        copy = copy if type(copy) is type(value) else copy.as_subclass(type(value))
        vars(copy).update(vars(value))
        return copy.__reduce_ex__(pickle.HIGHEST_PROTOCOL)


class _Pieces(list[Any]):
    """A file for `pickle.dump` that keeps the written objects."""

    write = list.append


def pickle_in_pieces(data: Any) -> Any:
    """Returns the same bytes as `dumps`, as a list of buffers if there are many.

    Does not copy large buffers, such as the memory of arrays, because `pickle` passes them to files unchanged. Takes
    slightly longer than `pickle.dumps` for small data.
    """
    pieces = _Pieces()
    dump(data, pieces)
    if len(pieces) == 1:
        return pieces[0]
    return [piece if type(piece) is bytes else pickle.PickleBuffer(piece).raw() for piece in pieces]
