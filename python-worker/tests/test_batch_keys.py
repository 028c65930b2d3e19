"""Tests `@batch_key` with a channel that lets batches overtake each other. test_tenants.py has real processes."""

import itertools
import json
import math
import sys
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
from fake_channel import BOTH, FakeChannel
from hypothesis import given, settings
from hypothesis import strategies as st
from test_groups import LISTS, values
from test_loop import INFERENCE, make_worker

from mosec import Context, _progress, batch_key, context
from mosec._batching import grouped_batch
from mosec._batching.batch_loop import BatchLoop
from mosec._batching.forward import Forward
from mosec._batching.items import reject_groups
from mosec.context import RequestState


class OpenChannel(FakeChannel):
    """Always has the next batch ready."""

    def __init__(self, batches):
        super().__init__([(BOTH, json.dumps(body).encode()) for body in batch] for batch in batches)
        self.results = {}

    def poll_batch(self, _seconds):
        return self.next_batch()

    def set_aside(self, _batch):
        pass

    begin_turn = set_aside

    def request_state(self, batch, index):
        return RequestState(batch << 32 | index, self.headers)

    def respond(self, batch, codes, payloads, indexes):
        for index, value in zip(indexes, values(zip(codes, payloads, strict=True)), strict=True):
            assert (batch, index) not in self.results
            self.results[batch, index] = value


def keyed(forward, size=4, key=lambda _self, text: text[0], **methods):
    return make_worker(forward, size, key=batch_key(key), **methods)


def recorder(calls):
    """Returns a `forward` that echoes its items, and fails for the key `!`."""

    def forward(items):
        calls.append(items)
        if str(items[0]).startswith("!"):
            raise OSError("cannot load")
        return items

    return forward


def run(worker, batches, are_jobs=False, channel_class=OpenChannel):
    channel = channel_class(batches)
    channel.headers = b"@job:a\n" * are_jobs
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(_progress, "send", Mock() if are_jobs else None)
        BatchLoop(channel, worker, Forward(worker), 600).run({"requests": 32, "bytes": 1 << 20})
    return [value for _, value in sorted(channel.results.items())]


REQUESTS = st.lists(st.text("abc!", min_size=1, max_size=5), min_size=1, max_size=6)


@settings(derandomize=True, deadline=None)
@given(st.lists(st.lists(REQUESTS, min_size=1, max_size=4), max_size=5), st.integers(1, 4), *[st.booleans()] * 3)
def test_no_group_mixes_keys_and_only_the_failing_key_fails(batches, memory, has_lists, has_costs, are_jobs):
    calls, asked = [], []

    def forward(texts, ctx):
        calls.append((texts, {context.batch_key for context in ctx}))
        if len(texts) > memory:
            raise MemoryError
        return recorder([])(texts)

    methods = (LISTS if has_lists else {}) | {"max_batch_cost": 9 if has_costs else None, "cost": staticmethod(len)}
    worker = keyed(None, key=lambda _self, text: asked.append(text) or text[0], **methods)
    worker.forward = forward
    lists = [request if has_lists else request[:1] for batch in batches for request in batch]
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("gc.collect", int)  # it would take most of the time
        results = run(worker, batches if has_lists else [[each[0] for each in batch] for batch in batches], are_jobs)
    for texts, result in zip(lists, results, strict=True):
        assert result == (INFERENCE if any(text[0] == "!" for text in texts) else texts if has_lists else texts[0])
    assert asked == [text for texts in lists for text in texts]
    for texts, keys in calls:
        assert len(keys) == 1 and keys == {text[0] for text in texts}
        assert len(texts) <= 4 and (not has_costs or len(texts) * max(map(len, texts)) <= 9)


@pytest.mark.parametrize("are_jobs", [False, True])
def test_groups_fill_from_many_batches_also_beside_a_failing_key(are_jobs):
    calls = []
    run(keyed(recorder(calls), 8), ["abcdefg!"] * 100, are_jobs)
    assert 700 / sum(call[0] != "!" for call in calls) > 7


def test_a_rare_key_does_not_starve():
    calls = []
    run(keyed(recorder(calls)), ["aaab"] + ["aaaa"] * 50)
    assert calls[1] == ["b"]


@pytest.mark.parametrize("bad", [[], [[1]], [{}]], ids=["raises", "list", "dict"])
def test_an_invalid_key_fails_only_its_request(bad):
    assert run(keyed(list), [["a", bad, "ab"]]) == ["a", INFERENCE, "ab"]


def test_a_request_that_would_expire_does_not_delay_other_keys():
    class Channel(OpenChannel):
        def request_state(self, batch, index):
            state = super().request_state(batch, index)
            state.expires_at = 0 if index == 1 else math.inf
            return state

    calls = []
    run(keyed(recorder(calls)), ["abcd"], channel_class=Channel)
    assert calls == [["a"], ["c"], ["d"], ["b"]]


def test_none_and_nan_are_keys():
    calls = []
    worker = keyed(recorder(calls), 8, key=lambda _self, text: float(text) if text else None)
    run(worker, [["nan", "", "1", "nan", "1.0", ""]])
    assert calls == [["nan"], ["", ""], ["1", "1.0"], ["nan"]]


@pytest.fixture
def clock(monkeypatch):
    clock = SimpleNamespace(now=0, monotonic=lambda: clock.now)
    monkeypatch.setattr(grouped_batch, "time", clock)
    return clock


def test_each_key_has_its_own_time_limit(clock):
    def forward(texts):
        clock.now += 400
        return texts

    slow, *others = run(keyed(forward, **LISTS), [[["a"] * 9, ["b"], ["c"], ["d"] * 8]])
    assert type(slow) is tuple and others == [["b"], ["c"], ["d"] * 8]


@pytest.mark.parametrize(("remaining", "fewest", "most"), [(20, 8, 14), (math.inf, 250, 260)])
def test_a_worker_takes_only_the_keys_that_it_can_run_in_time(clock, monkeypatch, remaining, fewest, most):
    taken, waiting = itertools.count(), []

    def forward(numbers):
        clock.now += 1
        waiting.append(worker.latest + 1 - numbers[0])
        return numbers

    monkeypatch.setattr(Context, "remaining", lambda _self: remaining)
    worker = keyed(forward, key=lambda self, number: setattr(self, "latest", number) or number)
    run(worker, ([next(taken) for _ in range(4)] for _ in range(100)))
    assert fewest <= max(waiting) <= most


@pytest.mark.parametrize("count", [6000, pytest.param(1_000_000, marks=pytest.mark.long)])
def test_different_keys_do_not_grow_memory(count):
    class Forgetful(OpenChannel):
        def respond(self, *_response):
            self.calls.clear()

    def batches():
        yield [-1, -2, -3]  # with these ahead, the worker is never idle
        for number in range(count):
            if number in (1000, count - 1):
                blocks.append(sys.getallocatedblocks())
            yield [number]

    blocks = []
    run(keyed(list, key=lambda _self, number: str(number)), batches(), channel_class=Forgetful)
    assert blocks[1] - blocks[0] < 2500


def test_the_warm_up_calls_forward_for_each_key():
    calls, worker = [], keyed(None)
    worker.forward = lambda texts, ctx: calls.append((texts, [context.batch_key for context in ctx]))
    Forward(worker).warm_up(["a", "b", "ab"])
    assert calls == [(["a", "ab"], ["a", "a"]), (["b"], ["b"])]
    assert Context().batch_key is None and Context().key_name is None


@pytest.mark.parametrize(
    ("methods", "groups"),
    [
        ({}, [["a", "ab"], ["b"]]),
        ({"key": lambda _self, text: len(text)}, [["a", "b"], ["ab"]]),
        ({"key": None}, [["a", "b", "ab"]]),
        ({"other": batch_key(staticmethod(lambda text: len(text)))}, [["a"], ["b"], ["ab"]]),
        ({"model": Mock()}, [["a", "ab"], ["b"]]),
    ],
    ids=["inherited", "overridden", "removed", "added", "other attribute"],
)
def test_subclasses(methods, groups):
    calls = []
    worker = type("Sub", (type(keyed(recorder(calls))),), methods)()
    worker.max_batch_size = 4
    run(worker, [["a", "b", "ab"]])
    assert calls == groups


async def async_key(_self, item):
    return item


@pytest.mark.parametrize(
    ("mistake", "remedy"),
    [
        (lambda: Forward(keyed(list, 1)), "set max_batch_size above 1"),
        (lambda: Forward(keyed(list, key=async_key)), "without `async`"),
        (lambda: Forward(keyed(list, key=lambda _self, ctx: 1)), r"key\(self, item, ctx\)"),
        (lambda: Forward(keyed(list, other=batch_key(lambda _self, item: 1))), "return a tuple"),
        (lambda: batch_key("x-tenant"), "without arguments"),
        (lambda: reject_groups(type(keyed(list))), "Fake.key with @batch_key has no effect in a StepWorker"),
    ],
)
def test_mistakes_name_their_remedy(mistake, remedy):
    with pytest.raises(TypeError, match=remedy):
        mistake()


def test_a_worker_that_reads_headers_but_lists_none_is_warned_once(monkeypatch):
    monkeypatch.setattr(context, "internal_logger", Mock(return_value=(logger := Mock())))
    context._warn_of_unlisted_headers.cache_clear()
    request = RequestState(7, b"x-tenant:acme\n")
    assert Context().headers == {}
    assert Context(request, ["x-tenant"]).headers == {"x-tenant": "acme"}
    logger.warning.assert_not_called()
    assert Context(request).headers == Context(request).headers == {}
    logger.warning.assert_called_once()
