"""Makes random arrays, and sends arrays with `api`, which is a module such as `tritonclient.http`."""

import numpy as np
from tritonclient.utils import np_to_triton_dtype

TEXTS = [text.encode() for text in ("", "a", "ends with zero\0", 'é"\\\n', "😀", "long " * 60)]


def make_input(api, name, array, **options):
    tensor = api.InferInput(name, list(array.shape), np_to_triton_dtype(array.dtype))
    tensor.set_data_from_numpy(array, **options)
    return tensor


def infer(api, address, model, arrays, **options):
    with api.InferenceServerClient(address) as client:
        return client.infer(model, [make_input(api, *each) for each in arrays.items()], **options)


def head(result):
    """Returns the fields of a response of either protocol."""
    response = result.get_response()
    return response if isinstance(response, dict) else result.get_response(as_json=True)


def random_array(random, dtype, shape, for_json=False):
    """Covers the whole range of the type. JSON has neither NaN nor infinity, and its strings are UTF-8."""
    dtype, count = np.dtype(dtype), int(np.prod(shape))
    if dtype.kind == "O":
        return random.choice(np.array(TEXTS if for_json else [*TEXTS, b"\xff\0", random.bytes(9)], object), shape)
    if dtype.kind == "b":
        return random.random(shape) < 0.5
    values = np.frombuffer(random.bytes(count * dtype.itemsize), dtype).reshape(shape)
    if dtype.kind == "f":
        limits = np.finfo(dtype)
        edges = [limits.min, limits.max, limits.tiny, -0.0, *([] if for_json else [np.nan, np.inf])]
    else:
        edges = [np.iinfo(dtype).min, np.iinfo(dtype).max, 0]
    keep = np.isfinite(values) & (random.random(shape) < 0.8)
    return np.where(keep, values, random.choice(np.array(edges, dtype), shape))


def exact(array):
    """Returns a value that differs if the type, the shape or any bit does. Clients return JSON's strings as `str`."""
    if array.dtype.kind == "O":
        return array.shape, [each.encode() if isinstance(each, str) else each for each in array.flat]
    return array.shape, array.dtype, array.tobytes()
