"""Tests the variants of `forward`: contexts, coroutines and event streams. Also tests `close`."""

import asyncio
import json
import logging
import math
import signal
import threading
import time
import weakref
from collections.abc import Callable
from typing import Any

import pytest
from fake_channel import BOTH, EGRESS, INGRESS, FakeChannel
from test_loop import INFERENCE, run_loop

from mosec import ClientError, Context, SSEWorker, Worker
from mosec._batching.forward import Forward
from mosec._process.lifecycle import close_worker, warm_up
from mosec.worker import header_names


def make_worker(
    forward: Callable[..., Any], max_batch_size: int = 1, base: type[Worker] = Worker, **members: Any
) -> Worker:
    worker = type("Fake", (base,), {"forward": forward, **members})()
    worker.worker_id, worker.stage, worker.max_batch_size = 1, "Fake_1", max_batch_size
    return worker


def make_items(*bodies: bytes) -> list[tuple[int, bytes]]:
    return [(BOTH, body) for body in bodies]


def test_context_is_passed_if_forward_has_a_ctx_parameter() -> None:
    seen: list[Context] = []

    def forward(_self: Worker, data: Any, ctx: Context) -> Any:
        seen.append(ctx)
        return ctx.request_id

    channel = FakeChannel([make_items(b"1")])
    assert run_loop(channel, make_worker(forward)) == [[(0, b'"0000000100000000"')]]
    assert seen[0].cancelled(), "the response has been sent"


def test_contexts_have_the_same_order_as_the_data() -> None:
    channel = FakeChannel([make_items(b"0", b"{", b"2", b"3")])
    channel.cancelled = {3}

    def forward(_self: Worker, data: list[int], *, ctx: list[Context]) -> Any:
        assert [int(context.deadline) for context in ctx] == data, "the malformed item has no context"
        return [[context.request_id[-1], context.cancelled()] for context in ctx]

    responses = run_loop(channel, make_worker(forward, 4))[0]
    assert [body.split() for code, body in responses if code == 0] == [
        [b"[", b'"0",', b"false", b"]"],
        [b"[", b'"2",', b"false", b"]"],
        [b"[", b'"3",', b"true", b"]"],
    ]


def test_context_has_the_requested_headers() -> None:
    seen: list[Context] = []

    def forward(_self: Worker, data: Any, ctx: Context) -> Any:
        seen.append(ctx)
        return dict(ctx.headers)

    channel = FakeChannel([make_items(b"1")])
    channel.headers = b"x-user:a: \xe9\naccept:a/b\nx-other:1\naccept:c\ncookie:a=1\ncookie:b=2\n"
    worker = make_worker(forward, request_headers=["X-User", "accept", "cookie", "x-none"])
    ((code, body),) = run_loop(channel, worker)[0]
    assert code == 0
    assert json.loads(body) == {"x-user": "a: \xe9", "accept": "a/b, c", "cookie": "a=1; b=2"}
    assert seen[0].headers["x-user"] == "a: \xe9", "headers are available after the response"
    with pytest.raises(TypeError):
        seen[0].headers["x-user"] = "another"  # type: ignore[index]


def test_context_has_no_headers_by_default() -> None:
    channel = FakeChannel([make_items(b"1")])
    channel.headers = b"x-user:a\n"
    assert run_loop(channel, make_worker(lambda _self, data, ctx: dict(ctx.headers))) == [[(0, b"{}")]]
    assert dict(Context().headers) == {}, "also during warm-up"


@pytest.mark.parametrize("names", ["x-user", [b"x-user"], [1]])
def test_invalid_request_headers_are_rejected(names: Any) -> None:
    worker = type("Fake", (Worker,), {"forward": lambda _self, data: data, "request_headers": names})
    with pytest.raises(TypeError, match=r"expected a list of names as Fake\.request_headers, found "):
        header_names(worker)


@pytest.mark.parametrize("max_batch_size", [1, 4])
def test_decoders_of_zero_copy_workers_get_views(max_batch_size: int) -> None:
    seen: list[Any] = []

    def decode(self: Worker, data: Any) -> Any:
        seen.append(data)
        return Worker.deserialize(self, data)

    channel = FakeChannel([make_items(b'{"a": [1]}', b"", b"{")])
    channel.enable_views()
    worker = make_worker(
        lambda _self, data: data,
        max_batch_size,
        deserialize=decode,
        serialize=lambda _self, data: json.dumps(data).encode(),
    )
    responses = run_loop(channel, worker)[0]
    assert [code for code, _ in responses] == [0, 0, 1], "the default codec supports views"
    assert [body for code, body in responses if code == 0] == [b'{"a": [1]}', b"{}"]
    assert all(type(data) is memoryview for data in seen)


@pytest.mark.parametrize("max_batch_size", [1, 4])
@pytest.mark.parametrize("count", [1, 2])
def test_payload_is_released_before_its_response_is_sent(max_batch_size: int, count: int) -> None:
    """Shared memory is released with the response, unless user code still refers to it."""

    class Payload(bytearray):
        pass

    references: list[weakref.ref[Payload]] = []

    class Channel(FakeChannel):
        def next_batch(self) -> tuple[int, list[tuple[int, Any]]] | None:
            received = super().next_batch()
            if received is None:
                return None
            batch, original_items = received
            weakly_referable_items = [(flags, Payload(data)) for flags, data in original_items]
            references.extend(weakref.ref(data) for _, data in weakly_referable_items)
            return batch, weakly_referable_items

        def respond(self, batch: int, codes: list[int], payloads: list[Any], *indexes: Any) -> None:
            assert [reference() for reference in references] == [None] * count
            super().respond(batch, codes, payloads, *indexes)

    run_loop(Channel([make_items(*[b"1"] * count)]), make_worker(lambda _self, data: data, max_batch_size))


def forward_with_any_keywords(_self: Worker, data: Any, **options: Any) -> Any:
    return sorted(options)


def forward_with_positional_ctx(_self: Worker, data: Any, ctx: Any = "own", /) -> Any:
    return ctx


@pytest.mark.parametrize(
    ("forward", "result"), [(forward_with_any_keywords, b"[]"), (forward_with_positional_ctx, b'"own"')]
)
def test_context_is_only_passed_to_a_keyword_parameter_named_ctx(forward: Callable[..., Any], result: bytes) -> None:
    worker = make_worker(forward)
    assert not Forward(worker).takes_context
    assert run_loop(FakeChannel([make_items(b"1")]), worker) == [[(0, result)]]


def test_remaining_time_is_never_negative() -> None:
    class FakeState:
        def __init__(self, deadline: float) -> None:
            self.deadline = lambda: deadline

    assert Context(FakeState(time.monotonic() - 1)).remaining() == 0
    assert 50 < Context(FakeState(time.monotonic() + 60)).remaining() <= 60


@pytest.mark.parametrize(("size", "example"), [(1, 5), (3, [5, 6])])
@pytest.mark.parametrize("is_async", [False, True])
def test_warm_up_uses_empty_contexts(size: int, example: Any, is_async: bool) -> None:
    seen: list[Any] = []

    def forward(_self: Worker, data: Any, ctx: Any) -> Any:
        seen.extend(ctx if size > 1 else [ctx])

    async def async_forward(_self: Worker, data: Any, ctx: Any) -> Any:
        forward(_self, data, ctx)

    worker = make_worker(async_forward if is_async else forward, size, example=example)
    caller = Forward(worker)
    warm_up(worker, caller.warm_up)
    caller.close()
    assert len(seen) == (len(example) if size > 1 else 1)
    for ctx in seen:
        assert (ctx.deadline, ctx.remaining(), ctx.cancelled()) == (math.inf, math.inf, False)
        assert ctx.request_id == "0" * 16


def test_coroutines_share_one_event_loop_in_the_main_thread() -> None:
    seen: list[Any] = []

    async def forward(_self: Worker, data: list[int], ctx: list[Context]) -> list[int]:
        seen.append((asyncio.get_running_loop(), threading.current_thread()))
        await asyncio.sleep(0)
        return await asyncio.gather(*(asyncio.sleep(0, value * 10) for value in data))

    channel = FakeChannel([make_items(b"1", b"2"), make_items(b"3")])
    assert run_loop(channel, make_worker(forward, 4), 2) == [[(0, b"10"), (0, b"20")], [(0, b"30")]]
    assert seen[0] == seen[1] and seen[0][1] is threading.main_thread()


def test_coroutine_errors_become_responses() -> None:
    async def forward(_self: Worker, data: Any) -> Any:
        if data == 1:
            raise ClientError("x")
        return data

    channel = FakeChannel([make_items(b"1"), make_items(b"2")])
    assert run_loop(channel, make_worker(forward), 2) == [[(1, b"bad request: x")], [(0, b"2")]]


def test_coroutine_that_cancels_itself_fails_only_its_request() -> None:
    async def forward(_self: Worker, data: Any) -> Any:
        if data == 1:
            asyncio.current_task().cancel()  # type: ignore[union-attr]
            await asyncio.sleep(60)
        return data

    channel = FakeChannel([make_items(b"1"), make_items(b"2")])
    assert run_loop(channel, make_worker(forward), 2) == [[INFERENCE], [(0, b"2")]]


@pytest.mark.parametrize("busy", ["the coroutine", "nothing", "a callback", "another task"])
def test_coroutine_is_interrupted_at_its_time_limit(busy: str) -> None:
    events: list[str] = []

    def exceed_limit() -> None:
        time.sleep(0.02)
        signal.raise_signal(signal.SIGALRM)

    async def exceed_limit_in_task() -> None:
        exceed_limit()

    async def forward(_self: Worker, data: Any) -> Any:
        if data != "slow":
            events.append("next")
            return data
        try:
            if busy == "nothing":
                threading.Timer(
                    0.05, lambda: signal.pthread_kill(threading.main_thread().ident, signal.SIGALRM)
                ).start()
                await asyncio.sleep(60)
            elif busy == "a callback":
                asyncio.get_running_loop().call_soon(exceed_limit)
                await asyncio.sleep(60)
            elif busy == "another task":
                other_task = asyncio.create_task(exceed_limit_in_task())
                # Otherwise asyncio logs the exception when the task is garbage-collected.
                other_task.add_done_callback(asyncio.Task.exception)
                await asyncio.sleep(60)
                await other_task
            else:
                exceed_limit()
        finally:
            events.append("cleaned up")

    channel = FakeChannel([make_items(b'"slow"'), make_items(b"2")])
    responses = run_loop(channel, make_worker(forward), 2, timeout=0.01)
    assert responses == [[(5, b"mosec timeout error: forward timeout after 0.01s")], [(0, b"2")]]
    assert events == ["cleaned up", "next"]


def test_coroutine_that_ignores_cancellation_does_not_block_the_next_batch() -> None:
    async def forward(_self: Worker, data: Any) -> Any:
        if data != "slow":
            return data
        threading.Timer(0.05, lambda: signal.pthread_kill(threading.main_thread().ident, signal.SIGALRM)).start()
        try:
            await asyncio.sleep(60)
        except asyncio.CancelledError:
            await asyncio.sleep(60)  # ignores the cancellation
        return None

    channel = FakeChannel([make_items(b'"slow"'), make_items(b"2")])
    assert [batch[0][0] for batch in run_loop(channel, make_worker(forward), 2, timeout=0.01)] == [5, 0]


def make_sse_worker(forward: Callable[..., Any], size: int = 1) -> SSEWorker:
    worker = make_worker(forward, size, SSEWorker)
    assert isinstance(worker, SSEWorker) and worker.resp_mime_type == "text/event-stream"
    return worker


def test_events_are_sent_to_the_indexed_item() -> None:
    def forward(self: SSEWorker, data: list[int]) -> list[int]:
        for index, value in enumerate(data):
            self.send_stream_event(f"event {value}", index)
        return data

    channel = FakeChannel([make_items(b"{", b"1", b"2"), make_items(b"3")])
    responses = run_loop(channel, make_sse_worker(forward, 4), 2)
    assert channel.sent_events == [(1, 1, "event 1"), (1, 2, "event 2"), (2, 0, "event 3")]
    assert responses[0][1:] == [(0, b""), (0, b"")] and responses[1] == [(0, b"")], "the results are not sent"


def test_events_can_be_sent_from_another_thread() -> None:
    def forward(self: SSEWorker, data: Any) -> Any:
        thread = threading.Thread(target=self.send_stream_event, args=("from a thread",))
        thread.start()
        thread.join()

    channel = FakeChannel([make_items(b"1")])
    assert run_loop(channel, make_sse_worker(forward)) == [[(0, b"")]]
    assert channel.sent_events == [(1, 0, "from a thread")]


@pytest.mark.parametrize("index", [-1, 1, 99])
def test_event_index_out_of_range_raises_index_error(index: int) -> None:
    def forward(self: SSEWorker, data: Any) -> Any:
        with pytest.raises(IndexError, match=f"there is no item {index} in a batch of 1"):
            self.send_stream_event("lost", index)
        self.send_stream_event("found")

    channel = FakeChannel([make_items(b"1")])
    assert run_loop(channel, make_sse_worker(forward)) == [[(0, b"")]]
    assert channel.sent_events == [(1, 0, "found")]


def test_events_outside_of_forward_are_rejected_or_dropped() -> None:
    worker = make_sse_worker(lambda _self, data: None)
    with pytest.raises(RuntimeError, match="not initialized"):
        worker.send_stream_event("early")
    channel = FakeChannel([make_items(b"1")])
    run_loop(channel, worker)
    worker.send_stream_event("late")
    assert channel.sent_events == []


def test_unencodable_result_ends_the_stream_with_an_error() -> None:
    channel = FakeChannel([make_items(b"1"), make_items(b"1", b"2")])
    responses = run_loop(channel, make_sse_worker(lambda _self, data: object(), 1), 2)
    assert responses == [[(3, b"encoding error: encoding error")], [(3, b"encoding error: encoding error")] * 2]
    channel = FakeChannel([make_items(b"1", b"2")])
    assert run_loop(channel, make_sse_worker(lambda _self, data: None, 4)) == [[INFERENCE, INFERENCE]], (
        "the result must have a length"
    )


def test_result_of_an_intermediate_stage_is_sent_to_the_next_stage() -> None:
    channel = FakeChannel([[(INGRESS, b"1")], [(EGRESS, b"\x80\x05K\x01.")]])
    responses = run_loop(channel, make_sse_worker(lambda _self, data: data), 2)
    assert responses[0][0][0] == 0 and responses[0][0][1] != b""
    assert responses[1] == [(0, b"")]


def test_close_is_called_and_its_errors_are_logged(log_records: list[logging.LogRecord]) -> None:
    calls: list[str] = []

    async def close_async(_self: Worker) -> None:
        await asyncio.sleep(0)
        calls.append("async")

    def fail(_self: Worker) -> None:
        calls.append("fails")
        raise OSError("gone")

    for method in (lambda _self: calls.append("plain"), close_async, fail):
        worker = make_worker(lambda _self, data: data, close=method)
        close_worker(worker, Forward(worker).run_coroutine)
    assert calls == ["plain", "async", "fails"]
    (record,) = log_records
    assert "<Fake_1|1> close failed" in record.getMessage() and "OSError: gone" in record.getMessage()
    for worker in (make_worker(lambda _self, data: data), make_worker(lambda _self, data: data, close=None)):
        close_worker(worker, Forward(worker).run_coroutine)
    assert len(log_records) == 1
