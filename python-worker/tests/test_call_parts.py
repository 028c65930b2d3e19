"""Tests the parts of calls that need no process: declarations, formats and slots."""

import asyncio
import itertools
import json
import pickle
from collections import deque
from types import SimpleNamespace
from typing import Any

import pytest
from calls_service import Evaluate, Parts, Relay, Steps
from configured_service import Events
from hypothesis import given, settings
from hypothesis import strategies as st

from mosec import CallError, Runtime, Server, keep_task
from mosec._calls import formats, kept, waiters
from mosec._calls.scope import Scopes
from mosec._calls.slots import Slots
from mosec._process.gpu_errors import find_fatal
from mosec._responses.call_encoder import KIND, PARTS, CallEncoder

quick = settings(max_examples=50, derandomize=True, deadline=None, database=None)
OBJECTS = st.lists(st.fixed_dictionaries({"text": st.text("a \r\n:ä\u2028")}), max_size=5)
CUTS = st.lists(st.integers(0, 200))


def test_caller_gets_connections_and_the_time_of_its_callees() -> None:
    server = Server()
    parts = Runtime(Parts, timeout=10)
    inner = Runtime(Relay, calls={"parts": parts}, max_concurrency=1)
    engine = server.append_engine("serve {port}", route=None, timeout=100)
    server.append_worker(Evaluate, calls={"a": inner, "b": parts, "c": parts, "d": engine})
    spec = server._spec()
    assert [(stage.get("calls"), stage["max_concurrency"], stage["timeout"]) for stage in spec["stages"]] == [
        ({"a": 1, "b": 2, "c": 2, "d": 3}, 64, 126_000),
        ({"parts": 2}, 1, 13_000),
        (None, 1, 10_000),
        (None, 256, 100_000),
    ]
    assert [route["stages"] for route in spec["routes"]] == [[0]]


def test_mistakes_in_a_script_name_their_fix() -> None:
    server = Server()
    parts = server.append_worker(Parts, name="parts")
    for worker, arguments, advice in [
        (Relay, {"calls": {"parts": Parts}}, "the class Parts: write Runtime(Parts)"),
        (Relay, {"calls": {"parts": Parts()}}, "an instance of Parts: write Runtime(Parts)"),
        (Relay, {"calls": {"parts": "parts"}}, "or the result of `append_worker`"),
        (Relay, {"calls": [parts]}, "expected a dictionary"),
        (Relay, {"calls": {"a-b": parts}}, "expected names of parameters"),
        (Relay, {"calls": {"part": parts}}, "did you mean 'parts'?"),
        (Relay, {}, "or to `calls`"),
        (Relay, {"args": {"parts": parts}}, "pass stages in `calls`"),
        (Relay, {"calls": {"parts": parts}, "args": {"parts": 1}}, "in both `args` and `calls`"),
        (Relay, {"calls": {"parts": parts}, "max_batch_size": 2}, "set max_batch_size on the called stages"),
        (Relay, {"calls": {"parts": parts}}, "give 'parts' `route=None`"),
        (Relay, {"calls": {"parts": Runtime(Relay, calls={"parts": parts})}}, "give 'parts' `route=None`"),
        (Relay, {"calls": {"parts": Runtime(Parts, name="parts")}}, "already used by another stage"),
        (Relay, {"calls": {"parts": Runtime(Events, args={"model": 1})}}, "an SSEWorker cannot be called"),
        (Parts, {"calls": {"parts": parts}}, "`async def forward`"),
        (Steps, {"calls": {"parts": parts}}, "`async def forward`"),
        (Parts, {"route": None, "public": True}, "`public` is a setting of a route"),
    ]:
        with pytest.raises((TypeError, ValueError)) as error:
            server.append_worker(worker, **arguments)
        assert advice in str(error.value)
    server.append_worker(Parts, name="unused", route=None)
    with pytest.raises(ValueError, match="no request can reach the stage 'unused'"):
        server._routes.require_any()


def decode(body: formats.Body, data: bytes, cuts: list[int]) -> Any:
    pieces = [data[start:end] for start, end in itertools.pairwise([0, *sorted(cuts), None])]
    return body.join([*(part for piece in pieces for part in body.feed(piece)), *body.end()])


@quick
@given(OBJECTS, CUTS, st.sampled_from(["\n", "\r\n"]))
def test_bodies_can_be_cut_anywhere(values: list[Any], cuts: list[int], newline: str) -> None:
    events = [json.dumps(value, ensure_ascii=False, indent=0).replace("\n", "\ndata:") for value in values]
    for mime, text in {
        "text/event-stream; charset=utf-8": "".join(f":\n\nevent: a\ndata: {e}\n\n" for e in [*events, "[DONE]"]),
        "application/x-ndjson": "\n".join(map(json.dumps, values)),
        "application/json": json.dumps(values),
    }.items():
        body = formats.engine_body(200, [("content-type", mime)])
        assert decode(body, text.replace("\n", newline).encode(), cuts) == values
    parts = b"".join(map(CallEncoder(Parts())._encode, values))
    assert decode(formats.worker_body(200, [(KIND, PARTS)], pickle.loads), parts, cuts) == values


@pytest.mark.parametrize(("error", "status"), [({"code": 400}, 400), ({"code": "busy"}, 502), ("failed", 502)])
def test_error_in_the_stream_of_an_engine_is_raised(error: Any, status: int) -> None:
    body = formats.engine_body(200, [("content-type", "text/event-stream")])
    with pytest.raises(CallError) as raised:
        decode(body, f"data: {json.dumps({'error': error})}\n\n".encode(), [])
    assert (raised.value.status, raised.value.detail) == (status, {"error": error})


def test_broken_gpu_of_a_callee_does_not_replace_its_caller() -> None:
    assert find_fatal(CallError(500, "CUDA error: an illegal memory access was encountered")) is None


@quick
@given(st.lists(st.none() | st.integers(0, 7)))
def test_cancelled_tasks_lose_no_slot(steps: list[int | None]) -> None:
    slots, holders = Slots(2), set()

    async def hold(number: int) -> None:
        await slots.acquire()
        holders.add(number)
        try:
            assert len(holders) <= 2
            await asyncio.sleep(0)
        finally:
            holders.remove(number)
            slots.release()

    async def main() -> None:
        tasks = [asyncio.create_task(hold(number)) for number in range(8)]
        for step in [None, *steps, *[None] * 20]:
            if step is None:
                await asyncio.sleep(0)
            else:
                tasks[step].cancel()
        assert all(task.cancelled() or task.result() is None for task in tasks) and slots._free == 2

    asyncio.run(main())


async def in_group(task: asyncio.Task) -> None:
    async with asyncio.TaskGroup() as group:
        group.create_task(asyncio.wait([task]))


WAYS_TO_WAIT = [
    lambda task: task,
    asyncio.shield,
    asyncio.gather,
    in_group,
    lambda task: asyncio.wait([task]),
    lambda task: asyncio.wait_for(task, 600),
    lambda task: next(asyncio.as_completed([task])),
]


@quick
@given(st.lists(st.sampled_from(WAYS_TO_WAIT), min_size=1, max_size=4))
def test_waiters_are_found_through_the_functions_of_asyncio(ways: list[Any]) -> None:
    async def wait(way: Any, task: asyncio.Task) -> None:
        await way(task)

    async def main() -> None:
        chain = [asyncio.create_task(asyncio.Event().wait())]
        for way in ways:
            chain.append(asyncio.create_task(wait(way, chain[-1])))
        for _ in range(2):
            await asyncio.sleep(0)
        assert set(chain) <= waiters.with_waiters(chain[0])
        assert waiters.with_waiters(chain[-1]) & {*chain, asyncio.current_task()} == {chain[-1]}

    asyncio.run(main())


def test_tasks_of_a_worker_are_found_in_its_collections_and_helpers() -> None:
    async def main() -> None:
        tasks = a, b, c, d, e = [asyncio.create_task(asyncio.sleep(0)) for _ in range(5)]
        worker = Parts()
        vars(worker).update(a=a, b={b}, c=[*range(9999), c], d=SimpleNamespace(cache={1: d}), e={1: (0.5, e)})
        assert waiters.kept_by(worker).futures == set(tasks)

    asyncio.run(main())


COLLECTIONS = {
    "values": lambda items: dict(enumerate(items)),
    "keys": dict.fromkeys,
    "pairs": lambda items: {index: (0.5, item) for index, item in enumerate(items)},
    "helper": lambda items: SimpleNamespace(cache=list(items)),
    "list": list,
    "tuple": tuple,
    "deque": deque,
    "set": set,
    "frozenset": frozenset,
}


@pytest.mark.parametrize("kind", COLLECTIONS)
@pytest.mark.parametrize("position", [0, 5000, 10_000])
def test_a_task_is_needed_at_any_position_of_a_large_collection(kind: str, position: int) -> None:
    async def main() -> None:
        task, forgotten = (asyncio.create_task(asyncio.sleep(0)) for _ in range(2))
        worker = Parts()
        worker.cache = COLLECTIONS[kind]([*range(position), task, *range(position, 10_000)])
        scopes = Scopes(worker, 1)
        assert scopes.is_needed(task)
        assert not scopes.is_needed(forgotten)

    asyncio.run(main())


def test_keep_task_applies_to_inner_tasks_and_ends_with_its_task() -> None:
    async def main() -> None:
        scopes = Scopes(Parts(), 1)
        inner = asyncio.create_task(asyncio.sleep(0))
        assert not scopes.is_needed(inner)
        outer = keep_task(asyncio.gather(inner))
        assert scopes.is_needed(inner)
        await outer
        assert not kept.tasks

    asyncio.run(main())
    with pytest.raises(TypeError, match="found 1: pass the result of `asyncio.create_task`"):
        keep_task(1)


def test_a_task_counts_as_kept_if_a_collection_is_too_large_to_search() -> None:
    async def main() -> None:
        task, cancelled = (asyncio.create_task(asyncio.sleep(0)) for _ in range(2))
        cancelled.cancel()
        worker = Parts()
        worker.cache = [task, *range(waiters.MAX_ITEMS + 1)]
        scopes = Scopes(worker, 1)
        assert scopes.is_needed(task)
        assert not scopes.is_needed(cancelled)

    asyncio.run(main())
