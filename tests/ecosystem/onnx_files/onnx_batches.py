"""Runs chosen batches in the ONNX worker, and compares its answers with ONNX Runtime's for each request alone."""

import numpy as np
from tensor_bodies import describe, pack
from test_tensors import BINARY, decode, run

from mosec.workers import Onnx

MAX_ROWS = 8


class Batching(Onnx):
    _max_batch_size = MAX_ROWS


def serve(worker, *batches):
    """Returns the responses, and the number of rows in each call of ONNX Runtime."""
    calls, run_session = [], worker._session.run

    def count(names, inputs):
        calls.append(len(next(iter(inputs.values()))))
        return run_session(names, inputs)

    worker._session.run = count
    messages = [[pack(*describe(arrays, parameters=BINARY)) for arrays in batch] for batch in batches]
    return run(worker, *messages), calls


def outputs_of(response):
    return decode(response)[1]


def assert_same_as_alone(session, inputs, outputs):
    texts = np.frompyfunc(bytes.decode, 1, 1)
    inputs = {name: texts(array) if array.dtype.hasobject else array for name, array in inputs.items()}
    for output, expected in zip(session.get_outputs(), session.run(None, inputs), strict=True):
        found = outputs[output.name]
        if found.shape == (1, *expected.shape):  # the axis that `squeeze()` has removed from one row
            found = found[0]
        if expected.dtype.hasobject:
            assert texts(found).tolist() == expected.tolist()
        else:
            np.testing.assert_allclose(found, expected, rtol=1e-4, atol=1e-4, strict=True)
