"""Tests the time limits of generators, and calls that block or hang."""

import time
from collections.abc import Iterator
from http.client import IncompleteRead
from pathlib import Path

import pytest
from kit import wait_until
from streams import StreamService, error_part, events, serve

pytestmark = pytest.mark.slow

MESSAGE = "mosec timeout error: forward timeout after 2s"
TIMED_OUT = error_part(MESSAGE, 408)
WORKERS = ("Async", "Sync")


@pytest.fixture(scope="module")
def service(tmp_path_factory: pytest.TempPathFactory) -> Iterator[StreamService]:
    stages = {"Async": {"max_concurrency": 64, "timeout": 2}, "Sync": {"num": 3, "timeout": 2}}
    with serve(tmp_path_factory.mktemp("timeouts"), "--forward-grace", "60s", **stages) as running:
        yield running


def test_timeout_limits_only_the_time_without_a_part(service: StreamService) -> None:
    assert 0 < service.status("Async")["remaining"] <= 2
    unread = [service.open(worker, case="flood", name="unread", blocks=400) for worker in WORKERS]
    progressing = [service.send(worker, pause=0.1, parts=[None] * 30 + [1]) for worker in WORKERS]
    silent = [service.send(worker, pause=1000, parts=[1]) for worker in WORKERS]
    begun = [service.send("Async", case=case, name=case) for case in ("wait", "swallow", "yield_in_finally")]
    for stream in silent:
        stream.begin()
        assert (stream.status, stream.read().decode()) == (408, MESSAGE)
    assert list(map(events, begun)) == [[0, TIMED_OUT]] * 3
    service.wait_for_log("wait: cancelled True", 1)
    service.open_gate("swallow")
    assert list(map(events, progressing)) == [[1], [1]]
    assert [stream.read().count(b"x\n\n") for stream in unread] == [400, 400]


def test_no_other_thread_takes_the_alarm_of_a_timeout(service: StreamService) -> None:
    assert events(service.open("Sync", case="hold_alarm")) == [{"alarm": True}]


def test_blocking_call_beside_63_streams_is_named_and_fails_alone(service: StreamService) -> None:
    streams = [service.open("Async", case="count_until", name="unblocked") for _ in range(63)]
    assert service.call("Async", case="block", seconds=20) == (408, MESSAGE.encode())
    service.open_gate("unblocked")
    for numbers in map(events, streams):
        assert len(numbers) > 1 and numbers == list(range(len(numbers)))
    warnings = [line for line in service.output.splitlines() if "a blocking call delays 63 other requests" in line]
    assert any("stream_service.py" in line and "time.sleep(seconds)" in line for line in warnings), service.output


def test_short_blocking_calls_count_for_their_own_request(service: StreamService) -> None:
    started_at = time.monotonic()
    assert events(service.open("Async", case="block_repeatedly")) == [0, TIMED_OUT]
    assert time.monotonic() - started_at < 20


@pytest.mark.parametrize("holds_lock", [False, True])
def test_native_call_that_never_returns_restarts_the_process(tmp_path: Path, holds_lock: bool) -> None:
    with serve(tmp_path, "--forward-grace", "1s", Async={"timeout": 2}, Sync={"timeout": 2}) as service:
        for stream in [service.open(worker, case="hang", holds_lock=holds_lock) for worker in WORKERS]:
            if holds_lock:
                with pytest.raises(IncompleteRead):
                    stream.read()
            else:
                assert events(stream) == [0, TIMED_OUT]
        # The traceback of one worker can interrupt other lines of the log.
        wait_until(lambda: service.output.count("worker ended") == 2, "both workers have ended")
        wait_until(lambda: service.output.count("worker is ready") == 4, "both workers have restarted")
        assert [events(service.open(worker, parts=[1])) for worker in WORKERS] == [[1], [1]]
        assert "most recent call first" in service.output, "the log has the traceback"


def test_requests_beyond_the_slots_wait_in_a_limited_queue(tmp_path: Path) -> None:
    with (
        serve(tmp_path, "--timeout", "2000", "--capacity", "1", Async={}) as service,
        service.open("Async", case="count_until", name="never"),
    ):
        waiting = [service.send("Async", parts=[1]) for _ in range(30)]
        for response in waiting:
            response.begin()
        assert {response.status for response in waiting} == {408, 429}
