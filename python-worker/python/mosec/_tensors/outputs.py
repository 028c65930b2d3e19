"""Hot path. Gives each request its rows of the outputs of a call. Pure."""

from mosec._tensors.requests import TensorRequest
from mosec._tensors.signature import Arrays
from mosec.errors import ServerError

#: Each request of a call, with its outputs.
Results = list[tuple[TensorRequest, Arrays]]


def divide(requests: list[TensorRequest], outputs: Arrays) -> Results:
    rows = sum(request.rows for request in requests)
    for name, array in outputs.items():
        if array.shape[:1] != (rows,):
            found = len(array) if array.ndim else "a scalar"
            problem = f"expected {rows} rows for output {name!r} as in the inputs, found {found}"
            raise ServerError(f"{problem}: if this number depends on the data, remove max_batch_size")
    results, end = [], 0
    for request in requests:
        start, end, own = end, end + request.rows, {}
        for name, array in outputs.items():
            # The results of a slice outlive the next call, for which a model may use the same memory.
            own[name] = array[start:end] if request.rows == request.head.rows else array[start:end].copy()
        results.append((request, own))
    return results
