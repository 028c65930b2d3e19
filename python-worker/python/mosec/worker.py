"""Base classes for the stages of a service."""

import inspect
import json
import pickle
from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from typing import Any

from mosec import _old_names
from mosec._hints.results import warn_about_status
from mosec._native import encode_json
from mosec._results import pickling
from mosec._results.to_json import encode_indented, warn_about_non_finite
from mosec.context import Context, Query
from mosec.errors import DecodingError, EncodingError

# Item flags that select the codecs. Items of one batch can have different flags if they belong to different routes.
INGRESS = 1
EGRESS = 2
# The function that `json.loads` uses internally.
_scan_json = json.JSONDecoder().scan_once  # type: ignore[attr-defined]
_JSON_SPACE = " \t\n\r"


class Worker(ABC):
    """One stage of a service. Decodes requests, runs a model on them and encodes the results.

    Each worker process creates one instance with the `args` of its stage, and calls its methods from the main thread,
    one at a time. Load the model in `__init__`. The class must be importable, so do not define it inside a function.

    These methods are optional:

    - `close()` is called once, after the worker's last response. It may be `async`.
    - `preload(**args)`, a class method, is called once before the workers of a stage with `preload` are forked.
    - `cost(item)` returns the cost of an item for `max_batch_cost`. The default is its size.
    - `split_request(request)` returns the items of a decoded request, and `join_results(request, results)` its result.
      If the class has both, `forward` gets items instead of requests.
    """

    #: Example data for a `forward` call before the stage accepts requests. A list if the stage batches.
    example: Any = None
    #: Several examples, used instead of `example`. `--dry-run` uses `example`, or else the first of these.
    multi_examples: Sequence[Any] = []
    #: Content type of the responses, if this is the last stage of a route.
    resp_mime_type: str = "application/json"
    #: Content type of the requests. Only used in the OpenAPI document.
    req_mime_type: str = "application/json"
    #: Names of request headers to provide in `ctx.headers`. Other headers may also reach the process.
    request_headers: Sequence[str] = ()
    #: If true, `deserialize` and `deserialize_ipc` get a read-only `memoryview` instead of a copy. Views of large
    #: payloads use memory shared with the server, which stays allocated as long as the view or an array based on it
    #: exists.
    zero_copy: bool = False
    #: If set, `forward` gets items of similar cost, and their number times their highest cost is at most this value. An
    #: item above the limit runs by itself.
    max_batch_cost: float | None = None
    #: Maximum number of items that `split_request` may return. Larger requests get 422.
    max_request_items: int = 2048

    _worker_id: int = 0
    _stage: str = ""
    _max_batch_size: int = 1
    # Set by the mixins in mixin/_apis: a method that creates the `Reply` for a request, and the schemas of requests and
    # of responses by content type.
    _mosec_reply: Any = None
    _mosec_schemas: Any = None

    @abstractmethod
    def forward(self, data: Any) -> Any:
        """Runs the model.

        `data`: one decoded request. If the stage's `max_batch_size` is above 1, a list of 1 to `max_batch_size`
        requests. For a list, return a list of the same length and order. If one of the results is an exception object,
        only its request fails.

        If `data` of a first stage is annotated with a msgspec Struct, a pydantic model or `mosec.Upload`, requests are
        validated and converted to this type, unless the class has its own `deserialize`. Results can be models, too.

        Can be `async def`. It then runs on one event loop in the main thread, which is paused between batches. If the
        method has a parameter named `ctx`, it gets a `mosec.Context`, or a list of them if `data` is a list.
        """

    def deserialize(self, data: bytes) -> Any:
        """Decodes a request body in the first stage of a route. Reads JSON. Returns `{}` for an empty body."""
        if not data:
            return {}
        try:
            return _decode_json(data)
        except Exception as error:
            raise DecodingError(error) from error

    def deserialize_query(self, query: Query) -> Any:
        """Decodes a request without a body, such as a `GET`, in the first stage of a route. Returns a `dict`.

        If the class has its own `deserialize`, calls it with the empty body instead, so that no request avoids it.
        """
        return dict(query) if is_default(self.deserialize) else self.deserialize(b"")

    def serialize(self, data: Any) -> bytes:
        """Encodes a result as the response body in the last stage of a route. Writes JSON with an indent of two.

        A response that would exceed 64 MiB has no indent.
        """
        if type(data) is tuple:
            warn_about_status(data)
        try:
            return encode_json(data, warn_about_non_finite) or encode_indented(data)
        except Exception as error:
            raise EncodingError from error

    def serialize_ipc(self, data: Any) -> bytes:
        """Encodes a result for the next stage. Uses pickle."""
        return pickling.dumps(data)

    def deserialize_ipc(self, data: bytes) -> Any:
        """Decodes data from the previous stage. Uses pickle."""
        return pickle.loads(data)

    @property
    def worker_id(self) -> int:
        """Number of this process in its stage, starting at one.

        Stays the same after a restart. Already set in `__init__`. A stage that shrinks keeps the replicas that work,
        which can leave a gap until a node has room for the missing number.
        """
        return self._worker_id

    @worker_id.setter
    def worker_id(self, worker_id: int) -> None:
        self._worker_id = worker_id

    @classmethod
    def _check_request_type(cls, batching: bool) -> None:
        """Raises an error if this class cannot decode requests. Called if it is the first stage of a route."""
        return None

    @property
    def stage(self) -> str:
        """Name of the stage in logs and metrics. Already set in `__init__`."""
        return self._stage

    @stage.setter
    def stage(self, stage: str) -> None:
        self._stage = stage

    @property
    def max_batch_size(self) -> int:
        """Maximum number of requests in one `forward` call. Already set in `__init__`."""
        return self._max_batch_size

    @max_batch_size.setter
    def max_batch_size(self, max_batch_size: int) -> None:
        self._max_batch_size = max_batch_size


class SSEWorker(Worker):
    """A worker that responds with a stream of server-sent events. Must be the last stage of a route.

    The result of `forward` is not sent, but it must be valid: as long as the batch and accepted by `serialize`.
    Otherwise the stream ends with an error.
    """

    resp_mime_type = "text/event-stream"

    _send_event: Callable[[str, int], None] | None = None

    def send_stream_event(self, text: str, index: int = 0) -> None:
        """Sends an event to a client. Can be called from any thread while `forward` runs.

        `index`: position of the request in the data. Never waits for the client. Drops the event if the client has
        disconnected or `forward` has returned. Raises `IndexError` if the batch has no such position.
        """
        if self._send_event is None:
            raise RuntimeError("the worker is not initialized: events can be sent only while it handles requests")
        self._send_event(text, index)


class Done:
    """The last part of a response. Return it from `step`."""

    def __init__(self, part: Any = None) -> None:
        self.part = part


class StepWorker(Worker):
    """A worker that processes several requests together, although they start and end at different times.

    All methods run in the main thread, one at a time.
    """

    def forward(self, data: Any) -> Any:
        raise NotImplementedError("a StepWorker processes requests with `start` and `step`")

    @abstractmethod
    def start(self, data: Any) -> Any:
        """Returns the state of a new request. If the method has a parameter named `ctx`, it gets a `mosec.Context`."""

    @abstractmethod
    def step(self, states: Sequence[Any]) -> Sequence[Any]:
        """Continues all requests. `states`: up to `max_batch_size` states, oldest first.

        Returns one result for each: a part of the response, `None`, `Done` with the last part, or an exception.
        """

    def end(self, state: Any) -> None:
        """Called once for each request that has ended, also after an error and if its client has disconnected."""
        return None

    def can_start(self, data: Any) -> bool:
        """Returns whether there is memory for another request. If not, it waits until another one has ended."""
        return True


class WebSocketWorker(Worker):
    """A worker whose clients connect with a WebSocket. Must be the only stage of its route, and needs `wsproto`."""

    #: The worker selects the first of these that the client offers.
    subprotocols: Sequence[str] = ["realtime"]
    #: Time without a message in either direction after which a connection closes. Seconds, or a text such as "1h".
    max_silence: float | str = 600

    @abstractmethod
    def forward(self, messages: Any) -> Any:
        """Serves one connection, and is cancelled when its client leaves. Define it with `async def`.

        `messages`: an async iterator of `bytes` and `str`. Yield these types to send a message, or other values to send
        JSON. The first read or yield accepts the connection. Before that, an `HTTPError` is an ordinary response.
        """


def yields(worker: type[Worker]) -> bool:
    """Returns whether `forward` yields the parts of its response, or a mixin turns its result into parts."""
    if issubclass(worker, WebSocketWorker) or (worker._mosec_reply is not None and not issubclass(worker, StepWorker)):
        return True
    return _forward_is(worker, inspect.isgeneratorfunction) or _forward_is(worker, inspect.isasyncgenfunction)


def splits(worker: Worker | type[Worker]) -> bool:
    """Returns whether a worker splits its requests into items."""
    # Needs both methods, because an existing worker may use one of the names for something else.
    return all(callable(getattr(worker, name, None)) for name in ("split_request", "join_results"))


def has_tensors(worker: type[Worker]) -> bool:
    """Returns whether a class has `TensorMixin`."""
    return getattr(worker, "_mosec_tensors", None) is True


def sends_parts(worker: type[Worker]) -> bool:
    """Returns whether the response of a worker consists of parts."""
    return yields(worker) or issubclass(worker, StepWorker)


def is_async(worker: type[Worker]) -> bool:
    """Returns whether `forward` is defined with `async def`."""
    return _forward_is(worker, inspect.iscoroutinefunction) or _forward_is(worker, inspect.isasyncgenfunction)


def _forward_is(worker: type[Worker], is_kind: Callable[[Any], bool]) -> bool:
    """Returns whether `forward`, or the wrapper of one of its decorators, is of this kind."""
    return is_kind(inspect.unwrap(worker.forward, stop=is_kind))


def is_default(method: Any) -> bool:
    """Returns whether a worker's method is that of `Worker`."""
    return getattr(method, "__module__", None) == __name__


def decode_without_body(worker: Worker, empty: Any, context: Context) -> Any:
    """Decodes a request with an empty body. As in MOSEC, `deserialize` gets the body of a `POST`."""
    return worker.deserialize(empty) if context.method == "POST" else worker.deserialize_query(context.query)


def worker_label(worker: Worker) -> str:
    """Returns the worker's name in log messages, as in MOSEC."""
    return f"<{worker.stage}|{worker.worker_id}>"


def header_names(worker: type[Worker]) -> list[str]:
    """Returns the lower-case names in a class's `request_headers`.

    Raises `TypeError` if they are not a list of names.
    """
    names = worker.request_headers
    if isinstance(names, str) or not all(isinstance(name, str) for name in names):
        raise TypeError(f"expected a list of names as {worker.__qualname__}.request_headers, found {names!r}")
    return [name.lower() for name in names]


def _decode_json(data: bytes) -> Any:
    """Same as `json.loads`, but faster for UTF-8 without leading whitespace.

    All other input falls back to `json.loads`. UTF-16 and UTF-32 are detected by their null bytes, which are invalid in
    UTF-8 JSON.
    """
    try:
        text = data.decode()
        value, end = _scan_json(text, 0)
        if end == len(text) or not text[end:].strip(_JSON_SPACE):
            return value
    except Exception:  # `json.loads` detects other encodings and raises the proper error
        pass
    return json.loads(bytes(data) if isinstance(data, memoryview) else data)


_old_names.add_to(__name__)
