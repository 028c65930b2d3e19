"""Hot path. Encodes the result of a request, for its client or for the next stage."""

from types import MethodType
from typing import Any

from mosec import errors
from mosec._responses.complete import pack
from mosec._responses.failure import FAILURES
from mosec._results import pickling
from mosec.errors import EncodingError
from mosec.response import Response
from mosec.worker import EGRESS, SSEWorker, Worker

# Default codec between stages. User code may replace it in the class later.
_SERIALIZE_IPC = Worker.serialize_ipc
# Minimum size of a result that is worth pickling in pieces. `pickle` copies smaller buffers anyway.
_LARGE_RESULT = 64 * 1024
# Results that end their request at any stage.
_FINAL_RESULTS = (*FAILURES, Response)


class ResultEncoder:
    """Looks up the codecs of a worker for each result, because user code may replace them."""

    def __init__(self, worker: Worker) -> None:
        self._worker = worker
        self._sends_events = isinstance(worker, SSEWorker)
        self._default_serialize_ipc = MethodType(_SERIALIZE_IPC, worker)
        # Whether this worker has sent a large result to the next stage. If so, it pickles further results in pieces.
        self._has_large_results = False

    def encode(self, flags: int, result: Any) -> tuple[int, Any]:
        """Returns the code and payload of the response. If the result is an error, raises it."""
        if isinstance(result, _FINAL_RESULTS):
            if isinstance(result, Response):
                return errors.RESPONSE, pack(self._worker, result)
            raise result
        if flags & EGRESS:
            payload = self._worker.serialize(result)
            if self._sends_events:
                payload = b""  # the client has received the events; the result is only encoded to check it
        elif self._has_large_results and self._worker.serialize_ipc == self._default_serialize_ipc:
            return errors.OK, pickling.pickle_in_pieces(result)
        else:
            payload = self._worker.serialize_ipc(result)
            if type(payload) is bytes and len(payload) >= _LARGE_RESULT:
                self._has_large_results = True
        return errors.OK, payload if type(payload) is bytes else _as_buffer(payload)


def _as_buffer(payload: Any) -> Any:
    """Converts a payload to a contiguous buffer of bytes, which the channel can send."""
    if isinstance(payload, (bytes, bytearray)):
        return payload
    try:
        view = memoryview(payload)
    except TypeError:
        raise EncodingError(f"serialize returned {type(payload).__name__}, expected bytes") from None
    return view if view.ndim == 1 and view.format == "B" and view.c_contiguous else view.tobytes()
