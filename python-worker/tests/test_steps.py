"""Tests `StepWorker`."""

import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest
from kit import is_running, wait_until
from streams import StreamService, error_part, events, serve

from mosec import Done, Server, StepWorker
from mosec._independent.steps import StepLoop


@pytest.fixture(scope="module")
def service(tmp_path_factory: pytest.TempPathFactory) -> Iterator[StreamService]:
    """A service that checks at its end that `end` was called exactly once for each state of all tests."""
    with serve(tmp_path_factory.mktemp("steps"), Steps={"max_batch_size": 8}) as running:
        yield running
    assert sorted(names_with(running, "started")) == sorted(names_with(running, "ended"))


def names_with(service: StreamService, event: str) -> list[str]:
    """Returns the names of the requests that have logged this event, in order."""
    messages = [line["fields"].get("message", "").partition(": ") for line in service.log_lines()]
    return [name for name, _, logged in messages if logged == event]


@contextmanager
def undisturbed(service: StreamService, name: str) -> Iterator[None]:
    """Runs a request during the block, and checks its parts."""
    with service.open("Steps", name=name) as stream:
        yield
        service.open_gate(name)
        parts = events(stream)
    assert [number for number, _ in parts] == list(range(len(parts)))


def test_examples_warm_up_together(service: StreamService) -> None:
    assert [len(service.log_fields(f"batch of {size}")) for size in (8, 2, 1)] == [1, 1, 0]


def test_requests_join_and_end_at_any_step(service: StreamService) -> None:
    with undisturbed(service, "oldest"):
        streams = {steps: service.send("Steps", name=f"join {steps}", steps=steps) for steps in range(1, 31)}
        results = {steps: events(stream) for steps, stream in streams.items()}
    order = names_with(service, "started")
    for steps, parts in results.items():
        assert [number for number, _ in parts] == list(range(steps))
        for _, batch in parts:
            assert {"oldest", f"join {steps}"} <= set(batch) and len(batch) <= 8
            assert batch == sorted(batch, key=order.index)


def test_failing_slow_and_leaving_requests_disturb_no_other(service: StreamService) -> None:
    with undisturbed(service, "good"), service.open("Steps", name="slow", case="flood"):
        assert service.wait_until_full("Steps", "slow") < 800
        failed = events(service.open("Steps", name="failing", case="fail"))
        assert failed[3:] == [error_part("request validation error: result", 422)]
        assert events(service.open("Steps", name="invalid", case="invalid"))[3]["error"]["code"] == 500
        assert service.post("/Steps", b"{")[0] == 400
        service.open("Steps", name="leaving").close()
        service.wait_for_log("leaving: ended", 1)
    service.wait_for_log("slow: ended", 1)


@pytest.mark.parametrize(("method", "status"), [("can_start", 422), ("start", 422), ("end", 200)])
def test_exception_outside_of_step_concerns_one_request(service: StreamService, method: str, status: int) -> None:
    with undisturbed(service, f"beside {method}"):
        assert service.call("Steps", name=method, steps=1, raises=method)[0] == status
        service.wait_for_output(f"request validation error: {method}")


@pytest.mark.parametrize(
    ("data", "status", "logged"),
    [
        ({"raises": "step"}, 422, "request validation error: step"),
        ({"results": [1]}, 500, "step returned 1 results for a batch of 2"),
        ({"results": [1, 2, 3]}, 500, "step returned 3 results for a batch of 2"),
        ({"results": None}, 500, "step returned NoneType, expected a list"),
    ],
)
def test_failed_step_fails_all_its_requests(service: StreamService, data: Any, status: int, logged: str) -> None:
    other = service.open("Steps", name="other")
    assert service.call("Steps", name="cause", **data)[0] == status
    assert events(other)[-1]["error"]["code"] == status
    service.wait_for_output(logged)


def test_worker_sleeps_while_all_clients_are_slow(service: StreamService) -> None:
    streams = {name: service.open("Steps", name=name, case="flood", blocks=800) for name in "ab"}
    for name in streams:
        service.wait_until_full("Steps", name)
    cpu = service.status("Steps")["cpu"]
    time.sleep(1)
    assert service.status("Steps")["cpu"] - cpu < 0.5
    assert [stream.read().count(b"x\n\n") for stream in streams.values()] == [800, 800]


def test_rejected_request_stays_first_in_line(service: StreamService) -> None:
    with service.open("Steps", name="running") as running:
        large = service.send("Steps", name="large", alone=True, steps=1)
        service.wait_for_log("large: rejected", 1)
        small = service.send("Steps", name="small", steps=1)
        running.read(1000)  # about 40 steps
        assert names_with(service, "started")[-1] == "running"
    assert len(events(large)) == len(events(small)) == 1
    assert names_with(service, "started")[-2:] == ["large", "small"]
    assert len(service.log_fields("large: rejected")) == 1


def test_rejected_request_that_leaves_lets_the_next_one_start(service: StreamService) -> None:
    with undisturbed(service, "long"):
        with service.send("Steps", name="impatient", alone=True):
            service.wait_for_log("impatient: rejected", 1)
        assert events(service.open("Steps", name="next", steps=1)) == [[0, ["long", "next"]]]


def test_timeout_limits_each_method_and_child_processes_end_with_the_worker(tmp_path: Path) -> None:
    with serve(tmp_path, Steps={"max_batch_size": 8, "timeout": 1}) as service:
        (child,) = events(service.open("Steps", name="child", case="child"))
        for method, status in (("end", 200), ("start", 408), ("step", 408)):
            assert service.call("Steps", name=method, steps=1, sleeps=method)[0] == status
        assert is_running(child)
    wait_until(lambda: not is_running(child), "the child process has ended")


class WithoutParentheses(StepWorker):
    def start(self, data: Any) -> Any:
        return data

    def step(self, states: Any) -> Any:
        return [Done for _ in states]


def test_class_done_as_a_result_is_explained() -> None:
    with pytest.raises(TypeError, match=r"write `Done\(\)`"):
        StepLoop(WithoutParentheses(), Mock()).run_examples([{}])


@pytest.mark.parametrize("name", ["start", "step", "end", "can_start"])
def test_async_method_is_rejected(name: str) -> None:
    async def method(self: Any, data: Any) -> None:
        pass

    with pytest.raises(AssertionError, match=f"Async.{name} cannot be `async def`"):
        Server().append_worker(type("Async", (WithoutParentheses,), {name: method}))
