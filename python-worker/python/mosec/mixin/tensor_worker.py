"""Declares the tensors of a model. `mosec._tensors` runs such workers, so this module needs no NumPy."""

from collections.abc import Mapping, Sequence


class TensorMixin:
    """Serves a model to the clients of Triton and KServe, on a route with `protocol="open_inference"`. Needs `numpy`.

    `forward` gets and returns a `dict` of NumPy arrays. If `max_batch_size` is above 1, their first axis holds up to
    that many rows, which may belong to several requests.
    """

    #: The type and shape of each input, such as `{"image": ("FP32", [-1, 3, 224, 224])}`. An axis of -1 has any length.
    #: `__init__` may set it.
    inputs: Mapping[str, tuple[str, Sequence[int]]] = {}
    #: The same for the outputs.
    outputs: Mapping[str, tuple[str, Sequence[int]]] = {}
    #: Whether some rows of batches also run alone, to check that other rows do not change their results. If they do,
    #: the worker logs a warning, and from then on runs each request whole and in its own call.
    check_rows: bool = False

    _mosec_tensors = True
