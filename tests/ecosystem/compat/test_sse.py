"""Compares event streams byte for byte."""

import json
import re
import statistics
import time
from typing import Any

from harness import ANY, Difference, Response, Run, case, wire
from harness.service import Service
from harness.wire import Connection, Stream


def steps(*given: dict[str, Any]) -> bytes:
    return json.dumps(given).encode()


def record_stream(
    run: Run, key: str, service: Service, body: bytes, spec: str | None = None, path: str = "/inference"
) -> None:
    """Records a stream: headers, body, and whether it was complete."""
    stream = service.stream(body, path)
    end = stream.read_to_end()
    run.record(key, stream.response, **({} if spec is None else {"spec": f"200 {spec}"}))
    run.record(f"{key} / end", end, spec="complete")
    stream.close()


@case()
def test_events_have_the_same_format(run: Run) -> None:
    """Line breaks, empty lines and special characters."""
    texts = {
        "text": ("one", "data: one\n\n"),
        "lines": ("one\ntwo", "data: one\ndata: two\n\n"),
        "last line empty": ("one\n", "data: one\ndata: \n\n"),
        "only a line feed": ("\n", "data: \ndata: \n\n"),
        "two line feeds": ("a\n\nb", "data: a\ndata: \ndata: b\n\n"),
        "carriage return": ("one\rtwo", "data: one\rdata: two\n\n"),
        "carriage return and line feed": ("one\r\ntwo", None),
        "carriage return at the end": ("one\r", None),
        "empty": ("", "\n"),
        "leading blank": (" one", None),
        "colon": (":one", None),
        "field": ("event: x", "data: event: x\n\n"),
        "not ASCII": ("\u00e9\u2028\U0001f600", "data: \u00e9\u2028\U0001f600\n\n"),
        "null": ("a\0b", "data: a\0b\n\n"),
    }
    with run.serve("sse.py") as service:
        for key, (text, spec) in texts.items():
            record_stream(run, key, service, steps({"send": text}), spec)
        for count in (3, 300):
            expected = "".join(f"data: {n}\n\n" for n in range(count))
            record_stream(run, f"{count} events", service, steps(*({"send": str(n)} for n in range(count))), expected)
        large = "x" * 200_000
        record_stream(run, "large", service, steps({"send": large}), f"data: {large}\n\n")
        record_stream(run, "none", service, steps(), "")
        stream = service.stream(steps({"send": "1"}))
        head = {"header content-type": "text/event-stream", "header cache-control": "no-cache"}
        run.record("head", stream.response, spec=head)
        stream.read_to_end()


@case(
    differs=[
        Difference(
            "not JSON / body",
            re.compile(r"(?s).*: decoding error: decoding error\n\n"),
            re.compile(r"(?s).*: decoding error: Expecting property name.*\n\n"),
            "announced: the error says what is wrong with the body",
        )
    ]
)
def test_errors_are_sent_as_events(run: Run) -> None:
    kinds = {
        "ClientError": "400: Bad Request: bad request: x",
        "DecodingError": "400: Bad Request: decoding error: x",
        "ValidationError": "422: Unprocessable Content: request validation error: x",
        "ServerError": "500: Internal Server Error: internal error: x",
        "EncodingError": "500: Internal Server Error: encoding error: x",
        "MosecError": "500: Internal Server Error: mosec error: x",
        "ValueError": "500: Internal Server Error: inference internal error",
    }
    with run.serve("sse.py") as service:
        for kind, text in kinds.items():
            record_stream(run, kind, service, steps({"raise": [kind, "x"]}), error_event(text))
        record_stream(run, "lines", service, steps({"raise": ["ServerError", "a\nb"]}))
        record_stream(run, "after events", service, steps({"send": "1"}, {"raise": ["ClientError", "x"]}))
        record_stream(run, "not JSON", service, b"{", error_event("400: Bad Request: decoding error: decoding error"))
        record_stream(run, "not a list of steps", service, b"1")
        record_stream(run, "returns an object", service, steps({"send": "1"}, {"return": "object"}))
        record_stream(run, "returns nothing", service, steps({"send": "1"}, {"return": "none"}))
        run.record("empty request", service.post(b""), spec="200 no data provided")
        run.record("GET", service.get("/inference"), spec="405 ")
        record_stream(run, "continues", service, steps({"send": "1"}), "data: 1\n\n")


def error_event(text: str) -> str:
    return f"event: error\ndata: SSE inference error: {text}\n\n"


@case()
def test_errors_before_a_stream_starts_set_the_status(run: Run) -> None:
    with run.serve("sse.py", "--capacity", "1", "--max-request-size", "200", "--timeout", "15000") as service:
        run.record("too large", service.post(b"1" * 201), spec="413 request body is too large")
        first = service.stream(steps({"send": "1"}, {"wait for": "go"}))
        first.read_until(b"data: 1\n\n")
        others = [service.in_background(service.post, steps({"send": "2"})) for _ in range(4)]
        service.wait_until(lambda: any(call.done() for call in others))
        rejected = next((call.result() for call in others if call.done()), Response("none"))
        run.record("full queue", rejected, spec="429 too many request: task queue is full")
        service.release("go")
        run.record("first", [first.read_to_end(), first.response.body.decode()], spec=["complete", "data: 1\n\n"])
        responses = {call.result().summary() for call in others}
        run.record("others", sorted(responses), spec=["200 data: 2\n\n", "429 too many request: task queue is full"])


MOSEC_ERROR = "announced: uses MOSEC's error for this case"


@case(differs=[Difference("before the first batch", ["AttributeError"], ["RuntimeError"], MOSEC_ERROR)])
def test_only_the_last_stage_can_send_events(run: Run) -> None:
    """Events from the second stage, from the first stage, and before the first request."""
    with run.serve("sse.py", "--chained") as service:
        record_stream(run, "second stage", service, steps({"send": "1"}), "data: 1\n\n")
        error = error_event("422: Unprocessable Content: request validation error: bad")
        record_stream(run, "error of the first stage", service, b'"bad"', error)
        run.record("events of the first stage are dropped", service.post(b"1", "/events-in-first-stage"), spec="200 1")
        run.record("before the first batch", service.wait_for_notes("init-error", 1), spec=["AttributeError"])
        record_stream(run, "no event", service, b"1", "", path="/events-in-init")


@case()
def test_each_client_of_a_batch_gets_its_own_events(run: Run) -> None:
    with run.serve("sse.py", "--batch", "2", "--window", "9000") as service:
        bodies = [steps({"send": name}, {"send": name * 2}) for name in ("a", "b")]
        responses = [response.summary() for response in service.post_all(bodies)]
        run.record("responses", responses, spec=["200 data: a\n\ndata: aa\n\n", "200 data: b\n\ndata: bb\n\n"])
        run.record("batches", service.wait_for_notes("batches", 1), spec=["2"])
        to_all = [steps({"send": "to all", "index": n}) for n in (0, 1)]
        run.record("events for all", sorted(response.summary() for response in service.post_all(to_all)))
        responses = service.post_all([steps({"send": "1"}, {"return": "none"}), steps({"send": "2"})])
        run.record("one returns nothing", sorted(response.summary() for response in responses))


@case()
def test_keep_alive_comment_after_three_seconds_without_event(run: Run) -> None:
    with run.serve("sse.py", "--timeout", "9000") as service:
        body = steps({"send": "1"}, {"sleep": 4}, {"send": "2"})
        record_stream(run, "stream", service, body, "data: 1\n\n:\n\ndata: 2\n\n")


ENDS_WITHOUT_ERROR = ["complete", "data: 1\n\n"]
CRASH_EVENT = error_event("500: Internal Server Error: the worker process died while handling this request")
TIMEOUT_EVENT = error_event("408: Request Timeout: inference timeout")


@case(
    differs=[
        Difference(
            "forward exceeds its timeout / body",
            ANY,
            "data: 1\n\n" + error_event("408: Request Timeout: mosec timeout error: forward timeout after 0.5s"),
            "D15: the error contains no file path",
        ),
        Difference(
            "pause exceeds the timeout",
            ENDS_WITHOUT_ERROR,
            ["complete", "data: 1\n\n" + TIMEOUT_EVENT],
            "D6: the client gets an error",
        ),
        Difference(
            "stream exceeds the timeout",
            lambda value: value[1].count("data: 1\n\n") < 4,
            ["complete", "data: 1\n\n" * 4],
            "D6: the limit applies to pauses",
        ),
    ]
)
def test_timeout_limits_the_pauses_between_events(run: Run) -> None:
    """The timeout of the worker limits `forward`, and `--timeout` limits pauses between events."""
    with run.serve("sse.py", "--timeout", "2000", "--worker-timeout", "0.5") as service:
        record_stream(run, "forward exceeds its timeout", service, steps({"send": "1"}, {"sleep": 5}))
    with run.serve("sse.py", "--timeout", "2000", "--worker-timeout", "9") as service:
        stream = service.stream(steps({"send": "1"}, {"sleep": 4}, {"note": "end"}))
        end = stream.read_to_end()
        run.record("pause exceeds the timeout", [end, stream.response.body.decode()], spec=["complete", "data: 1\n\n"])
        run.record("worker continues", service.wait_for_notes("steps", 1), spec=["end"])
        stream = service.stream(steps(*[{"send": "1"}, {"sleep": 0.8}] * 4))
        end = stream.read_to_end()
        run.record("stream exceeds the timeout", [end, stream.response.body.decode()])


@case(
    differs=[
        Difference("out of range / body", ANY, ANY, "D5: an invalid index raises an error in the worker"),
        Difference("next one / *", ANY, ANY, "D5: streams continue after an invalid index"),
    ],
)
def test_event_with_an_invalid_index_does_not_affect_later_streams(run: Run) -> None:
    """The index does not belong to any request of the batch."""
    with run.serve("sse.py", "--timeout", "1500") as service:
        record_stream(run, "out of range", service, steps({"send": "1", "index": 7}, {"send": "2"}))
        record_stream(run, "next one", service, steps({"send": "3"}))


@case(
    differs=[
        Difference(
            "next one / body",
            lambda body: "data" not in body,
            "data: 3\n\n",
            "D5: a slow client affects only its own stream",
        )
    ]
)
def test_client_that_reads_no_events_does_not_block_others(run: Run) -> None:
    with run.serve("sse.py", "--timeout", "3000") as service:
        many = {"send": "x", "repeat": 100_000, "times": 300}
        stream = service.stream(steps({"send": "1"}, many, {"note": "end"}))
        stream.read_until(b"data: 1\n\n")
        service.wait_until(lambda: service.read_notes("steps"), timeout=4)
        stream.close()
        record_stream(run, "next one", service, steps({"send": "3"}))


@case()
def test_disconnect_during_a_stream_does_not_affect_later_clients(run: Run) -> None:
    with run.serve("sse.py", "--timeout", "5000") as service:
        more_events = [{"send": "x" * 1000}] * 40
        stream = service.stream(steps({"send": "1"}, {"wait for": "disconnected"}, *more_events, {"note": "end"}))
        stream.read_until(b"data: 1\n\n")
        stream.close()
        time.sleep(0.2)
        service.release("disconnected")
        run.record("worker finishes the request", service.wait_for_notes("steps", 1), spec=["end"])
        record_stream(run, "next one", service, steps({"send": "1"}), "data: 1\n\n")


def delay_of_first_event(connection: Connection) -> float:
    """Requests an event that is sent 2 ms after the headers. Returns the time in seconds until it arrives."""
    connection.send(wire.encode_request("POST", "/inference", steps({"sleep": 0.002}, {"send": "1"})))
    stream = Stream(connection)
    start = time.monotonic()
    stream.read_until(b"data: 1\n\n")
    delay = time.monotonic() - start
    stream.read_to_end()
    return delay


@case(differs=[Difference("first event is delayed", True, False, "D25: events do not wait for an acknowledgement")])
def test_first_event_is_not_delayed(run: Run) -> None:
    """On a reused connection, MOSEC waits up to 40 ms until the client's kernel has acknowledged the headers."""
    with run.serve("sse.py") as service, service.connect() as connection:
        delay_of_first_event(connection)  # on a new connection, the kernel acknowledges immediately
        delays = [delay_of_first_event(connection) for _ in range(9)]
        run.record("first event is delayed", statistics.median(delays) > 0.03, spec=True)


@case()
def test_streams_are_not_compressed(run: Run) -> None:
    with run.serve("sse.py", "--compression") as service:
        response = service.post(steps({"send": "x" * 1000}), headers={"accept-encoding": "gzip, zstd"})
        run.record("response", response, spec=f"200 data: {'x' * 1000}\n\n")


@case()
def test_other_threads_can_send_events(run: Run) -> None:
    """A thread that `forward` has started sends events."""
    with run.serve("sse.py") as service:
        body = steps({"send": "1"}, {"thread": [{"send": "2"}, {"send": "3"}]}, {"send": "4"})
        record_stream(run, "events", service, body, "data: 1\n\ndata: 2\n\ndata: 3\n\ndata: 4\n\n")
        http_1_0 = b"POST /inference HTTP/1.0\r\ncontent-length: %d\r\n\r\n" % len(body) + body
        run.record("HTTP/1.0", service.send_raw(http_1_0))


@case(
    differs=[
        Difference(
            "stream",
            ENDS_WITHOUT_ERROR,
            ["complete", "data: 1\n\n" + CRASH_EVENT],
            "D1: the client gets an error immediately",
        )
    ]
)
def test_worker_crash_ends_its_stream_with_an_error(run: Run) -> None:
    with run.serve("sse.py", "--workers", "2", "--timeout", "2500") as service:
        stream = service.stream(steps({"send": "1"}, {"wait for": "crash"}, {"exit": 3}))
        stream.read_until(b"data: 1\n\n")
        service.release("crash")
        end = stream.read_to_end()
        run.record("stream", [end, stream.response.body.decode()])
        record_stream(run, "next one", service, steps({"send": "2"}), "data: 2\n\n")
