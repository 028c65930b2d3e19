"""Tests batches by cost, lists in a request, and halving after a lack of memory."""

import itertools
import json
import math
import random
import time
import weakref
from concurrent.futures import ThreadPoolExecutor
from unittest.mock import Mock

import numpy
import pytest
from fake_channel import BOTH, FakeChannel
from hypothesis import given, settings
from hypothesis import strategies as st
from kit import TIMEOUT, Program, Service, wait_until
from test_loop import INFERENCE, make_worker, run_batch, run_batches, run_loop

from mosec import Context, Response, ValidationError, errors
from mosec._batching.batch_loop import BatchLoop
from mosec._batching.call_times import CallTimes
from mosec._batching.forward import Forward
from mosec._batching.groups import PADDING_SHARE, ItemQueue
from mosec._batching.open_batches import OpenBatches, OpenLimits, OpenRequest
from mosec._batching.out_of_memory import is_out_of_memory
from mosec.log import internal_logger

LISTS = {"split_request": lambda _self, request: request, "join_results": lambda _self, _request, results: results}
BY_LENGTH = {"max_batch_cost": 6, "cost": lambda _self, text: len(text)}


def values(responses):
    return [json.loads(body) if code == 0 else (code, body) for code, body in responses]


def channel_with(*bodies):
    return FakeChannel([[(BOTH, json.dumps(body).encode()) for body in bodies]])


def upper(calls):
    """Returns a `forward` that records its groups."""

    def forward(texts):
        calls.append(list(texts))
        return [text.upper() for text in texts]

    return forward


COSTS_OF_BATCH = st.lists(st.lists(st.integers(0, 40), min_size=1, max_size=12), max_size=4)


@settings(derandomize=True, deadline=None)
@given(
    st.lists(COSTS_OF_BATCH, max_size=8),
    st.sets(st.integers(0, 7)),
    st.integers(1, 9),
    st.integers(1, 200),
    st.sampled_from([0, 10, math.inf]),
)
def test_groups_keep_their_limits_contain_each_item_once_and_serve_short_and_old_requests(
    arrivals, separate, max_size, max_cost, call_cost
):
    queue = ItemQueue(max_size, max_cost, times=Mock(call_cost=call_cost, free_padding=0))
    waiting, short, passed_over = set(), {}, set()
    queue.separate = dict.fromkeys(separate, max_size)
    for turn in range(len(arrivals) + sum(len(costs) for batch in arrivals for costs in batch)):
        for position, costs in enumerate(arrivals[turn] if turn < len(arrivals) else []):
            queue.add((turn, position), costs)
            waiting |= {(cost, (turn, position), index) for index, cost in enumerate(costs)}
            short[turn, position] = len(costs) <= max_size and sum(costs) <= max_cost
        if not waiting:
            continue
        queue.take(group := queue.next_group())
        costs, batches = [cost for cost, _, _ in group], {key[0] for _, key, _ in group}
        assert len(set(group)) == len(group) and set(group) <= waiting
        assert len(group) == 1 or (len(group) <= max_size and len(group) * max(costs) <= max_cost)
        assert len(group) * max(costs) - sum(costs) <= sum(max(cost, max_cost * PADDING_SHARE) for cost in costs)
        assert len(batches) == 1 or not batches & separate
        # Neither the oldest batch nor the short requests wait for two groups in a row.
        missed = {"oldest"} if min(key[0] for _, key, _ in waiting) not in batches else set()
        if any(short[key] for _, key, _ in waiting) and not any(short[key] for _, key, _ in group):
            missed.add("short")
        assert not missed & passed_over
        waiting, passed_over = waiting - set(group), missed
    assert not waiting


# The seconds of a call for a padded cost.
MODELS = {
    "slow CPU": lambda cost: 0.03 + cost * 1e-3,
    "fast CPU": lambda cost: 0.004 + cost * 4e-5,
    "GPU": lambda cost: 0.008 + cost * 4e-6,
    "GPU that fills up": lambda cost: max(0.01, cost * 1e-5),
    "constant": lambda _cost: 0.01,
}


def simulate_clients(model, max_cost, times, texts=2000, timeout=600):
    """Returns the seconds for each text of 32 clients. The measured times have noise and a warm-up."""
    lengths, noise, queue = random.Random(1), random.Random(2), ItemQueue(64, max_cost, times=times)
    seconds, answered, group = 0, 0, range(32)
    for turn in itertools.count():
        for position in range(len(group)):
            queue.add((turn, position), [min(256, round(lengths.lognormvariate(3.5, 0.8)))])
        queue.take(group := queue.next_group())
        took = model(len(group) * group[-1][0])
        queue.record_time(group, took * (noise.lognormvariate(0, 0.15) if turn else 5), timeout)
        seconds, answered = seconds + took, answered + len(group)
        if answered >= texts:
            return seconds / answered


@pytest.mark.parametrize("name", ["slow CPU", "fast CPU", "GPU"])
def test_a_high_limit_is_nearly_as_fast_as_the_best_fixed_one(name):
    best = min(simulate_clients(MODELS[name], 2**exponent, None) for exponent in (8, 9, 10, 12, 14))
    assert simulate_clients(MODELS[name], 2**14, CallTimes()) <= best * 1.1


@pytest.mark.parametrize("name", MODELS)
@pytest.mark.parametrize("limit", [512, 2**14])
def test_measured_times_do_not_slow_down_any_model(name, limit):
    with_times, without = (simulate_clients(MODELS[name], limit, times, 6000) for times in (CallTimes(), None))
    assert with_times <= without * 1.05


def test_a_quick_forward_keeps_its_groups():
    def model(cost):
        return cost * 1e-8

    assert simulate_clients(model, 4096, CallTimes()) == simulate_clients(model, 4096, None)


def test_a_slow_forward_with_a_fixed_time_gets_no_smaller_groups_and_soon_whole_batches():
    def count_calls(times):
        queue, source, counts = ItemQueue(32, 16384, times=times), random.Random(1), []
        for number in range(20):
            waiting = source.randint(8, 32)
            for position in range(waiting):
                queue.add((number, position), [min(500, round(source.lognormvariate(4, 1.2)))])
            counts.append(0)
            while waiting:
                queue.take(group := queue.next_group())
                queue.record_time(group, source.uniform(1, 1.02), timeout=3)
                waiting -= len(group)
                counts[-1] += 1
        return counts

    with_times, without = count_calls(CallTimes()), count_calls(None)
    assert with_times[:3] == without[:3]
    assert max(with_times[6:]) == 1 < max(without[6:])


def test_a_worker_keeps_the_times_of_its_calls_between_batches(monkeypatch):
    calls, clock = [], [time.monotonic()]
    monkeypatch.setattr("mosec._batching.grouped_batch.time", Mock(monotonic=lambda: clock[0]))

    def forward(texts):
        clock[0] += 0.001 * len(texts) * max(map(len, texts))
        return upper(calls)(texts)

    texts = ["a", "b", "c" * 50]
    worker = make_worker(forward, 8, max_batch_cost=10_000, cost=BY_LENGTH["cost"])
    run_batches(worker, *[[(BOTH, json.dumps(text).encode()) for text in texts]] * 6)
    assert calls == [texts] + [texts[:2], texts[2:]] * 5


def test_the_cheapest_list_of_a_batch_finishes_first_and_equal_lists_run_in_order():
    queue, keys = ItemQueue(2, math.inf), []
    for key, length in {(0, 0): 6, (0, 1): 4, (1, 0): 6}.items():
        queue.add(key, [1] * length)
    for _ in range(8):
        queue.take(group := queue.next_group())
        keys += {key for _, key, _ in group}
    assert keys == [(0, 1)] * 2 + [(0, 0)] * 3 + [(1, 0)] * 3


@pytest.mark.parametrize(
    "items, limits, expected",
    [(9, OpenLimits(5, 1000), 5), (9, OpenLimits(5, 20), 2), (1, OpenLimits(5, 1000), 3), (9, None, 0)],
    ids=["requests", "bytes", "single items", "older agent"],
)
def test_a_worker_takes_batches_up_to_its_limits(items, limits, expected):
    batches = OpenBatches(Mock(), 3, limits)
    while batches.poll():
        number = len(batches.batches)
        batches.add(number, [OpenRequest((number, 0), Context(), BOTH, bytes(10), items=[0] * items)])
    assert len(batches.batches) == expected


def test_forward_gets_items_of_similar_cost_and_clients_their_own_results():
    calls, texts = [], ["bbb", "a", "too long for one", "ccc", "d", "ee"]
    responses = run_batch(make_worker(upper(calls), 8, **BY_LENGTH), *texts)
    assert values(responses) == [text.upper() for text in texts]
    assert calls == [["a", "d", "ee"], ["bbb", "ccc"], ["too long for one"]]


def test_the_default_cost_is_the_size_of_the_payload_or_of_the_item():
    calls = []
    run_batch(make_worker(upper(calls), 8, max_batch_cost=6), "aa", "b", "c")
    run_batch(make_worker(upper(calls), 8, max_batch_cost=6, **LISTS), ["aaaa", "bb", "cc"], ["d"])
    assert calls == [["b", "c"], ["aa"], ["d", "bb", "cc"], ["aaaa"]]


def test_methods_of_existing_workers_with_similar_names_are_not_called():
    calls, unused = [], dict.fromkeys(["cost", "split", "join", "split_request", "max_request_items"], pytest.fail)
    run_batch(make_worker(upper(calls), 8, **unused), "bbb", "a")
    assert calls == [["bbb", "a"]]


@pytest.mark.parametrize("cost", [None, "3", -1, math.nan, math.inf, [1]])
def test_an_invalid_cost_fails_only_its_request(cost):
    worker = make_worker(upper([]), 8, max_batch_cost=6, cost=lambda _self, text: cost if text == "b" else 1)
    assert values(run_batch(worker, "a", "b", "c")) == ["A", INFERENCE, "C"]


@pytest.mark.parametrize("name", ["max_batch_cost", "max_request_items"])
@pytest.mark.parametrize("limit", [0, -1, "512", math.nan])
def test_an_invalid_limit_stops_the_start(name, limit):
    with pytest.raises(ValueError, match=f"above 0 as Fake.{name}, found {limit!r}"):
        run_batch(make_worker(upper([]), 8, **LISTS, **{name: limit}), "a")


def test_items_of_all_requests_share_groups_of_at_most_max_batch_size():
    calls = []
    worker = make_worker(
        upper(calls),
        3,
        split_request=lambda _self, request: (text for text in request["input"]),
        join_results=lambda _self, request, results: {request["name"]: results},
    )
    requests = [{"name": name, "input": list(name)} for name in ["abcde", "", "xy"]]
    assert values(run_batch(worker, *requests)) == [{"abcde": list("ABCDE")}, {"": []}, {"xy": ["X", "Y"]}]
    assert calls == [["x", "y", "a"], ["b", "c", "d"], ["e"]]


def test_forward_gets_single_items_without_batching():
    assert values(run_batch(make_worker(str.upper, **LISTS), ["a", "b"])) == [["A", "B"]]


def test_errors_follow_their_items():
    calls = []

    def forward(texts):
        calls.extend(texts)
        if "raise" in texts:
            raise KeyError
        return [ValidationError(text) if text == "no" else text for text in texts]

    worker = make_worker(forward, 2, max_batch_cost=4, **LISTS)
    responses = run_batch(worker, ["a", "no", "never"], ["b", "c"], ["raise", "d"], b"{", "text", ["e"] * 2049)
    assert values(responses)[:3] == [(2, b"request validation error: no"), ["b", "c"], INFERENCE]
    assert [code for code, _ in responses[3:]] == [1, 4, 2]
    assert b"more than 2048 items" in responses[5][1]
    assert "never" not in calls


def test_contexts_follow_their_items_and_cancelled_requests_stop():
    channel, calls = channel_with(["aaa", "a"], ["bbb", "b"]), []

    def forward(_self, texts, ctx):
        calls.append([(text, int(context.request_id, 16) & 0xFF) for text, context in zip(texts, ctx, strict=True)])
        channel.cancelled.add(0)
        return texts

    worker = make_worker(None, 8, **BY_LENGTH, **LISTS)
    type(worker).forward = forward
    assert values(run_loop(channel, worker)[0]) == [(6, b"inference timeout"), ["bbb", "b"]]
    assert calls == [[("a", 0), ("b", 1)], [("bbb", 1)]]


def test_the_timeout_limits_all_groups_of_a_batch_together(monkeypatch):
    clock = [0.0]
    monkeypatch.setattr(time, "monotonic", lambda: clock[0])

    def forward(text):
        clock[0] += 2
        return text

    batch = [(BOTH, b'["a"]'), (BOTH, b'["b", "c"]')]
    first, second = run_batches(make_worker(forward, **LISTS), batch, batch[1:], timeout=3)
    assert values(first) == [["a"], (5, b"mosec timeout error: forward timeout after 3s for all calls of one batch")]
    assert values(second) == [["b", "c"]]


@pytest.mark.parametrize("settings", [{}, {"max_batch_cost": 1000}], ids=["plain", "by cost"])
def test_a_group_without_enough_memory_is_halved_until_one_item_fails_alone(settings, monkeypatch):
    monkeypatch.setattr(internal_logger(), "disabled", True)  # pytest keeps the errors of log records
    tensors = []

    def forward(requests):
        assert not any(tensor() is not None for tensor in tensors), "a failed call still holds memory"
        tensor = numpy.zeros(1)
        tensors.append(weakref.ref(tensor))
        for request in requests:
            request["calls"] += 1
        if sum(request["size"] for request in requests) > 3:
            error = MemoryError()  # a cycle with this frame
            raise error
        return [request["calls"] for request in requests]

    requests = [{"size": size, "calls": 0} for size in [1, 1, 2, 9, 1, 3, 1]]
    responses = run_batch(make_worker(forward, 8, **settings), *requests, b"{")
    assert values(responses)[:7] == [1, 1, 1, INFERENCE, 1, 1, 1]
    assert responses[7][0] == 1


@pytest.mark.parametrize("settings", [{}, {"max_batch_cost": 1000}], ids=["plain", "by cost"])
def test_halves_get_payloads_that_the_failed_call_has_not_modified(settings):
    def forward(arrays):
        for array in arrays:
            array //= 2
        if len(arrays) > 1:
            raise MemoryError
        return arrays

    worker = make_worker(forward, 8, deserialize=lambda _self, data: numpy.frombuffer(data, numpy.uint8), **settings)
    assert values(run_batch(worker, *[bytes([64])] * 4)) == [[32]] * 4


def test_a_size_that_did_not_fit_is_not_tried_again_and_finished_texts_do_not_run_again():
    sizes = []

    def forward(texts):
        sizes.append(len(texts))
        if len(texts) > 8 and len(sizes) > 1:
            raise MemoryError
        return texts

    texts = [str(number) for number in range(2048)]
    assert values(run_batch(make_worker(forward, 64, **LISTS), texts)) == [texts]
    assert sizes == [64, 64, 32, 16] + [8] * 248


def test_groups_keep_their_size_after_an_item_that_fails_alone():
    sizes = []

    def forward(texts):
        sizes.append(len(texts))
        if "huge" in texts:
            raise MemoryError
        return texts

    assert values(run_batch(make_worker(forward, 4, **LISTS), ["huge"], ["a"] * 7)) == [INFERENCE, ["a"] * 7]
    assert sizes == [4, 2, 1, 4, 3]


@settings(derandomize=True, deadline=None, max_examples=15)
@given(st.lists(st.integers(0, 9), min_size=1, max_size=4), st.sets(st.integers(0, 12), max_size=3))
def test_halving_keeps_what_forward_stores_in_the_items_of_a_request(lengths, failing_calls):
    calls = itertools.count()

    def forward(documents):
        for document in documents:
            document["calls"] += 1
        if next(calls) in failing_calls and len(documents) > 1:
            raise MemoryError
        return documents

    worker = make_worker(forward, 4, **LISTS | {"join_results": lambda _self, request, _results: request})
    responses = run_batch(worker, *([{"calls": 0}] * length for length in lengths))
    assert values(responses) == [[{"calls": 1}] * length for length in lengths]


def test_a_response_for_an_item_ends_its_request():
    def forward(texts):
        return [Response(b"denied", status=403) if text == "no" else text for text in texts]

    (code, payload), other = run_batch(make_worker(forward, 2, **LISTS), ["a", "no", "b"], ["c"])
    assert (code, values([other])) == (errors.RESPONSE, [["c"]])
    assert b"".join(payload if isinstance(payload, list) else [payload]).endswith(b"denied")


@pytest.mark.parametrize("method", LISTS)
def test_only_one_of_the_two_methods_causes_a_warning(method, monkeypatch):
    warnings = []
    monkeypatch.setattr(internal_logger(), "warning", lambda text, *values: warnings.append(text % values))
    run_batch(make_worker(upper([]), 8, **{method: LISTS[method]}), "a")
    assert warnings == ["Fake does not split requests: define both split_request and join_results"]


def test_items_of_a_stage_that_runs_at_most_once_are_not_repeated():
    calls = []

    def forward(texts):
        calls.append(texts)
        raise MemoryError

    channel, worker = channel_with("a", "b"), make_worker(forward, 8)
    BatchLoop(channel, worker, Forward(worker), 60, may_repeat=False).run()
    assert (channel.responses[1], calls) == ([INFERENCE] * 2, [["a", "b"]])


def test_errors_about_memory_are_recognized():
    with pytest.raises(MemoryError) as from_numpy:
        numpy.empty(1 << 60, numpy.uint8)
    wrapped = ValueError("the model failed")
    wrapped.__cause__ = from_numpy.value
    onnx = type("Fail", (Exception,), {"__module__": "onnxruntime.capi.onnxruntime_pybind11_state"})
    for error in [
        from_numpy.value,
        wrapped,
        RuntimeError("CUDA error: out of memory"),
        RuntimeError("CUDA error: CUBLAS_STATUS_ALLOC_FAILED when calling `cublasCreate(handle)`"),
        RuntimeError("cuDNN error: CUDNN_STATUS_INTERNAL_ERROR_DEVICE_ALLOCATION_FAILED"),
        onnx("Failed to allocate memory for requested buffer of size 643840"),
    ]:
        assert is_out_of_memory(error), error
    cycle = RuntimeError("CUDA error: device-side assert triggered")
    cycle.__cause__ = cycle
    for error in [cycle, KeyError("out of memory"), ValidationError("unknown label 'out of memory'"), RuntimeError()]:
        assert not is_out_of_memory(error), error


SCRIPT = """
import os, time
import msgspec
from mosec import Server, Worker

class Texts(msgspec.Struct):
    input: list[str]

class Upper(Worker):
    max_batch_cost = 4

    def split_request(self, request: Texts):
        return request.input

    def forward(self, texts: list[str]):
        while texts == ["hold"] and not os.path.exists(os.path.dirname(__file__) + "/go"):
            time.sleep(0.005)
        return [text.upper() for text in texts]

    def join_results(self, request, results) -> Texts:
        return Texts(results)

if __name__ == "__main__":
    server = Server()
    server.append_worker(Upper, max_batch_size=2, max_wait_time=60_000, timeout=60)
    server.run()
"""


def test_a_short_request_does_not_wait_for_a_long_list_of_its_batch(tmp_path):
    with Service(tmp_path, SCRIPT) as service, ThreadPoolExecutor(2) as threads:
        long, short = (
            threads.submit(service.post, "/inference", json.dumps({"input": texts}).encode())
            for texts in [["hold", "b", "c"], ["a"]]
        )
        wait_until(short.done, "the short request")
        assert not long.done()
        (tmp_path / "go").touch()
        assert [json.loads(future.result()[2])["input"] for future in [long, short]] == [["HOLD", "B", "C"], ["A"]]
        assert [status for status, *_ in service.post_all("/inference", [b'{"input": 1}', b'{"input": []}'])] == [
            422,
            200,
        ]
        operation = json.loads(service.get("/openapi/metadata.json")[2])["paths"]["/inference"]["post"]
        assert "Texts" in str(operation["requestBody"]) and "Texts" in str(operation["responses"]["200"])


def test_a_worker_that_yields_cannot_split_requests(tmp_path):
    script = SCRIPT.replace("return [text", "yield [text").replace("size=2", "size=1")
    with Program(tmp_path, script, "--address=127.0.0.1", "--port=0") as program:
        assert program.process.wait(TIMEOUT) == 1
        assert "Upper.split_request has no effect" in program.output


def test_a_dry_run_passes_the_example_to_forward(tmp_path):
    script = SCRIPT.replace("max_batch_cost = 4", "example = ['a', 'b']")
    with Program(tmp_path, script, "--dry-run") as program:
        assert program.process.wait(TIMEOUT) == 0, program.output
        assert "dry run result" in program.output
        assert "does not split" not in program.output
