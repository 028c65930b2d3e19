"""Tests the main loop of a worker process: items, batches, errors and time limits."""

import array
import bdb
import json
import logging
import pickle
import signal
import time
from collections.abc import Callable
from typing import Any

import pytest
from fake_channel import BOTH, EGRESS, INGRESS, FakeChannel

from mosec import ClientError, DecodingError, EncodingError, ServerError, ValidationError, Worker
from mosec._batching.batch_loop import BatchLoop
from mosec._batching.forward import Forward
from mosec.errors import MosecError, MosecTimeoutError
from mosec.log import internal_logger
from mosec.protocol import HTTPStatusCode

# Code and payload.
Response = tuple[int, bytes]

INFERENCE = (4, b"inference internal error")


def make_worker(forward: Callable[[Any], Any], max_batch_size: int = 1, **overrides: Any) -> Worker:
    methods = {"forward": lambda _self, data: forward(data), **overrides}
    worker = type("Fake", (Worker,), methods)()
    worker.worker_id, worker.stage, worker.max_batch_size = 1, "Fake_1", max_batch_size
    return worker


def run_batches(worker: Worker, *batches: list[tuple[int, bytes]], timeout: float = 60) -> list[list[Response]]:
    return run_loop(FakeChannel(batches), worker, len(batches), timeout)


def run_loop(channel: FakeChannel, worker: Worker, batches: int = 1, timeout: float = 60) -> list[list[Response]]:
    """Runs all batches of the channel. Returns the responses of each batch."""
    forward = Forward(worker)
    loop = BatchLoop(channel, worker, forward, timeout)
    previous_handler = signal.signal(signal.SIGALRM, loop.on_alarm)
    try:
        loop.run()
    finally:
        signal.signal(signal.SIGALRM, previous_handler)
        forward.close()
    assert channel.calls.count("started") == channel.calls.count("ended")
    assert sorted(channel.responses) == list(range(1, batches + 1)), "every batch got a response"
    return [channel.responses[number] for number in sorted(channel.responses)]


def run_item(worker: Worker, body: Any = None, flags: int = BOTH, timeout: float = 60) -> Response:
    """Runs a batch of one item. `body` is converted to JSON if it is not `bytes`."""
    data = body if isinstance(body, bytes) else json.dumps(body).encode()
    return run_batches(worker, [(flags, data)], timeout=timeout)[0][0]


def run_batch(worker: Worker, *bodies: Any) -> list[Response]:
    """Runs a batch with several items. Each body is converted to JSON if it is not `bytes`."""
    items = [(BOTH, body if isinstance(body, bytes) else json.dumps(body).encode()) for body in bodies]
    return run_batches(worker, items)[0]


def decoding_error(data: bytes) -> Response:
    """Returns the response to a body that is not valid JSON. It contains the parser's message."""
    with pytest.raises(ValueError, match="line 1 column") as error:
        json.loads(data)
    return 1, f"decoding error: {error.value}".encode()


def raise_in_forward(error: BaseException) -> Callable[[Any], Any]:
    def forward(_data: Any) -> Any:
        raise error

    return forward


def test_json_response_is_indented() -> None:
    value = {"a": [1, "é"]}
    assert run_item(make_worker(lambda data: data), value) == (0, json.dumps(value, indent=2).encode())


def test_empty_payload_is_decoded_as_an_empty_object() -> None:
    assert run_item(make_worker(lambda data: data), b"") == (0, b"{}")


def test_payload_is_a_bytearray() -> None:
    worker = make_worker(lambda data: type(data).__name__, deserialize=lambda _self, data: data)
    assert run_item(worker, b"x") == (0, b'"bytearray"')


@pytest.mark.parametrize("size", [1, 4])
@pytest.mark.parametrize(
    ("flags", "data", "expected"),
    [
        (BOTH, b"[1]", json.dumps([1], indent=2).encode()),
        (INGRESS, b"[1]", pickle.dumps([1], protocol=pickle.HIGHEST_PROTOCOL)),
        (EGRESS, pickle.dumps([1]), json.dumps([1], indent=2).encode()),
        (0, pickle.dumps([1]), pickle.dumps([1], protocol=pickle.HIGHEST_PROTOCOL)),
    ],
)
def test_flags_of_an_item_select_its_codecs(size: int, flags: int, data: bytes, expected: bytes) -> None:
    assert run_batches(make_worker(lambda data: data, size), [(flags, data)]) == [[(0, expected)]]


def test_items_of_a_batch_can_use_different_codecs() -> None:
    items = [(BOTH, b"1"), (0, pickle.dumps(2)), (EGRESS, pickle.dumps(3))]
    responses = run_batches(make_worker(lambda data: data, 4), items)[0]
    assert [code for code, _ in responses] == [0, 0, 0]
    assert [responses[0][1], pickle.loads(responses[1][1]), responses[2][1]] == [b"1", 2, b"3"]


def test_batching_stage_gets_a_list_even_for_one_item() -> None:
    assert run_batch(make_worker(lambda data: [repr(data)], 2), 5) == [(0, b'"[5]"')]


def test_forward_is_called_once_per_batch() -> None:
    calls: list[list[int]] = []

    def forward(data: list[int]) -> list[int]:
        calls.append(list(data))
        return [value * 10 for value in data]

    assert run_batch(make_worker(forward, 8), 1, 2, 3) == [(0, b"10"), (0, b"20"), (0, b"30")]
    assert calls == [[1, 2, 3]]


def test_forward_is_called_for_each_item_without_batching() -> None:
    assert run_batch(make_worker(lambda data: data + 1), 1, b"{", 3) == [
        (0, b"2"),
        decoding_error(b"{"),
        (0, b"4"),
    ]


class CustomCode(ValidationError):
    msg = "custom"
    code = HTTPStatusCode.BAD_REQUEST


class OkCode(MosecError):
    msg = "fine"
    code = HTTPStatusCode.OK


class TimeoutCode(MosecError):
    msg = "late"
    code = HTTPStatusCode.TIMEOUT_ERROR


class InvalidCode(MosecError):
    msg = "odd"
    code = 0


class FailsToFormat(MosecError):
    def __str__(self) -> str:
        raise RuntimeError("no words")


@pytest.mark.parametrize(
    ("error", "response"),
    [
        (ClientError(), (1, b"bad request: bad request")),
        (ClientError("x"), (1, b"bad request: x")),
        (DecodingError("x"), (1, b"decoding error: x")),
        (ValidationError(KeyError("x")), (2, b"request validation error: 'x'")),
        (ValidationError("a", "b"), (2, b"request validation error: ('a', 'b')")),
        (ServerError("s-msg\nline2"), (3, b"internal error: s-msg - line2")),
        (EncodingError("x"), (3, b"encoding error: x")),
        (MosecError(), (3, b"mosec error: mosec error")),
        (MosecTimeoutError("mine"), (5, b"mosec timeout error: mine")),
        (CustomCode("x"), (1, b"custom: x")),
        (OkCode("x"), (0, b"fine: x")),
        (TimeoutCode("x"), (5, b"late: x")),
        (InvalidCode("x"), (3, b"odd: x")),
        (ValidationError("\ud800"), (2, b"request validation error: ?")),
        (FailsToFormat(), INFERENCE),
        (ValueError("secret"), INFERENCE),
        (StopIteration(), INFERENCE),
    ],
)
@pytest.mark.parametrize("size", [1, 4])
def test_errors_of_forward_become_responses(
    error: BaseException, response: Response, size: int, log_records: list[logging.LogRecord]
) -> None:
    assert run_batch(make_worker(raise_in_forward(error), size), 1, 2) == [response, response]
    assert len(log_records) == (2 if size == 1 else 1), "each failed forward is logged once"


def test_server_error_is_logged_with_cause_and_traceback(log_records: list[logging.LogRecord]) -> None:
    assert run_item(make_worker(raise_in_forward(ValueError("secret"))), 1) == INFERENCE
    assert run_item(make_worker(lambda _data: 1j), 1) == (3, b"encoding error: encoding error")
    unknown_error, encoding_error = log_records
    assert unknown_error.getMessage() == "<Fake_1|1> ValueError: secret"
    assert encoding_error.getMessage() == (
        "<Fake_1|1> encoding error: encoding error (mosec._results.plain.UnsupportedValueError: cannot encode a value "
        "of type complex at `$`: convert it to a dict, list, string or number, or override `serialize`)"
    )
    for record in log_records:
        assert (record.levelno, record.request_id) == (logging.ERROR, f"{1 << 32:016x}")
        assert record.exc_info is not None and record.exc_info[2] is not None


def test_client_error_is_logged_with_cause_but_without_traceback(log_records: list[logging.LogRecord]) -> None:
    assert run_batch(make_worker(lambda data: data, 4), 1, b"{")[1] == decoding_error(b"{")
    (record,) = log_records
    assert record.getMessage().startswith("<Fake_1|1> decoding error: Expecting property name")
    assert record.getMessage().endswith("(char 1) (json.decoder.JSONDecodeError)")
    assert (record.levelno, record.exc_info, record.request_id) == (logging.INFO, None, f"{1 << 32 | 1:016x}")


def test_failed_batch_is_logged_once_with_all_request_ids(log_records: list[logging.LogRecord]) -> None:
    run_batch(make_worker(raise_in_forward(ValueError("x")), 4), 1, b"{", 3)
    undecodable, others = log_records
    assert undecodable.request_id == f"{1 << 32 | 1:016x}"
    assert others.request_id == f"{1 << 32:016x},{1 << 32 | 2:016x}"


@pytest.mark.parametrize("error", [SystemExit(3), KeyboardInterrupt()])
@pytest.mark.parametrize("size", [1, 4])
def test_exit_in_forward_ends_the_worker(error: BaseException, size: int) -> None:
    channel = FakeChannel([[(BOTH, b"1")]])
    with pytest.raises(type(error)):
        worker = make_worker(raise_in_forward(error), size)
        BatchLoop(channel, worker, Forward(worker), 60).run()
    assert channel.responses == {}


def test_undecodable_item_does_not_affect_other_items() -> None:
    seen: list[list[int]] = []
    worker = make_worker(lambda data: seen.append(list(data)) or data, 4)
    assert run_batch(worker, 1, b"{", 3) == [(0, b"1"), decoding_error(b"{"), (0, b"3")]
    assert seen == [[1, 3]]


def test_forward_is_not_called_if_no_item_could_be_decoded() -> None:
    assert run_batch(make_worker(raise_in_forward(AssertionError()), 4), b"{", b"[")[1] == decoding_error(b"[")


def test_any_decoder_error_becomes_a_response() -> None:
    worker = make_worker(lambda data: data, deserialize=lambda _self, data: data[99])
    assert run_item(worker, b"x") == INFERENCE


def test_unencodable_result_does_not_affect_other_items() -> None:
    worker = make_worker(lambda data: [object() if value == 2 else value for value in data], 4)
    assert run_batch(worker, 1, 2, 3) == [(0, b"1"), (3, b"encoding error: encoding error"), (0, b"3")]


def test_exception_as_a_result_fails_only_that_item() -> None:
    worker = make_worker(lambda data: [data[0], ValidationError("second"), ValueError("third")], 4)
    assert run_batch(worker, 1, 2, 3) == [(0, b"1"), (2, b"request validation error: second"), INFERENCE]
    assert run_item(make_worker(lambda _data: ClientError("x")), 1) == (1, b"bad request: x")


@pytest.mark.parametrize(
    "forward",
    [
        lambda data: data[:-1],
        lambda data: data + [1],
        lambda data: None,
        lambda data: 5,
        lambda data: (value for value in data),
        lambda data: data.pop() and data,
    ],
)
def test_wrong_number_of_results_fails_every_item(forward: Callable[[list[int]], Any]) -> None:
    assert run_batch(make_worker(forward, 4), 1, 2, 3) == [INFERENCE] * 3


def test_result_can_be_any_sequence() -> None:
    assert run_batch(make_worker(tuple, 4), 1, 2) == [(0, b"1"), (0, b"2")]
    assert run_batch(make_worker(lambda data: array.array("i", data), 4), 1, 2) == [(0, b"1"), (0, b"2")]


@pytest.mark.parametrize("payload", [b"ab", bytearray(b"ab"), memoryview(b"ab"), memoryview(b"a.b.")[::2]])
def test_serializer_can_return_any_buffer(payload: Any) -> None:
    assert run_item(make_worker(lambda _data: 0, serialize=lambda _self, _data: payload), 1) == (0, b"ab")


def test_buffer_of_numbers_is_sent_as_bytes() -> None:
    numbers = array.array("d", [1.5, 2.5])
    assert run_item(make_worker(lambda _data: 0, serialize=lambda _self, _data: numbers), 1) == (0, numbers.tobytes())


@pytest.mark.parametrize(("payload", "found"), [("text", b"str"), (None, b"NoneType"), ({}, b"dict")])
@pytest.mark.parametrize("size", [1, 4])
def test_item_fails_if_its_serializer_does_not_return_bytes(payload: Any, found: bytes, size: int) -> None:
    worker = make_worker(lambda data: data, size, serialize=lambda _self, _data: payload)
    assert run_item(worker, [1]) == (3, b"encoding error: serialize returned " + found + b", expected bytes")


def exceed_limit(data: Any) -> Any:
    """Exceeds a limit of 10 ms and raises SIGALRM, as the watchdog does."""
    end = time.monotonic() + 0.02
    while time.monotonic() < end:
        pass
    signal.raise_signal(signal.SIGALRM)
    return data


@pytest.mark.parametrize("size", [1, 4])
def test_forward_timeout_response_has_no_traceback(size: int) -> None:
    response = run_item(make_worker(exceed_limit, size), [1], timeout=0.01)
    assert response == (5, b"mosec timeout error: forward timeout after 0.01s")


def test_timeout_message_shows_whole_seconds_without_decimals() -> None:
    worker = make_worker(lambda data: data)
    loop = BatchLoop(FakeChannel(), worker, Forward(worker), 3.0)
    loop._is_forward_running = True
    with pytest.raises(MosecTimeoutError, match=r"^forward timeout after 3s$"):
        loop.on_alarm(signal.SIGALRM, None)


def test_alarm_is_ignored_before_the_limit_and_outside_of_forward() -> None:
    def raise_alarm(value: Any) -> Any:
        signal.raise_signal(signal.SIGALRM)
        return value

    assert run_item(make_worker(raise_alarm), [1], timeout=60) == (0, b"[\n  1\n]")
    alarm_in_decoder = make_worker(lambda data: data, deserialize=lambda _self, data: raise_alarm(json.loads(data)))
    assert run_item(alarm_in_decoder, 1, timeout=1e-9) == (0, b"1")


def test_worker_continues_after_a_timeout() -> None:
    worker = make_worker(lambda data: exceed_limit(data) if data == "slow" else data)
    responses = run_batches(worker, [(BOTH, b'"slow"')], [(BOTH, b"2")], timeout=0.01)
    assert [items[0][0] for items in responses] == [5, 0]


@pytest.mark.parametrize(
    ("result", "hint"), [(bdb.BdbQuit(), "server.py --debug"), ((part for part in "ab"), "`yield from` in `forward`")]
)
def test_log_of_a_common_mistake_has_the_fix(result: Any, hint: str, caplog: pytest.LogCaptureFixture) -> None:
    internal_logger().addHandler(caplog.handler)
    try:
        run_item(make_worker(lambda _: result))
    finally:
        internal_logger().removeHandler(caplog.handler)
    assert hint in caplog.text
