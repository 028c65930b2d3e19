"""Tests generators with clients that read slowly or disconnect."""

import time
from collections.abc import Iterator
from itertools import islice
from pathlib import Path

import psutil
import pytest
from kit import wait_until
from processes import max_memory
from streams import IS_LONG_RUN, StreamService, events, serve

pytestmark = pytest.mark.slow

BLOCK_LINE = b"data: " + b"x" * 65536 + b"\n"


@pytest.fixture(scope="module")
def service(tmp_path_factory: pytest.TempPathFactory) -> Iterator[StreamService]:
    with serve(tmp_path_factory.mktemp("clients"), Async={"max_concurrency": 64}, Sync={}, Engine={}) as running:
        yield running


def test_abandoned_streams_leave_nothing_behind(service: StreamService) -> None:
    def abandon(count: int) -> None:
        for _ in range(count // 50):
            streams = [service.send("Async", case="wait_quietly") for _ in range(50)]
            for stream in streams:
                stream.begin()
            for stream in streams:
                stream.close()
        wait_until(lambda: service.status("Async")["tasks"] <= idle["tasks"], "all tasks have ended")

    def open_files() -> int:
        return sum(psutil.Process(pid).num_fds() for pid in pids)

    idle = service.status("Async")
    pids = (idle["pid"], service.process.pid)
    files = open_files()
    abandon(200)  # fills caches
    objects, memory = service.status("Async")["objects"], sum(map(max_memory, pids))
    abandon(10_000 if IS_LONG_RUN else 1000)
    wait_until(lambda: service.status("Async")["objects"] < objects + 500, "all objects are freed")
    wait_until(lambda: open_files() <= files, "all connections are closed")
    for metric in ("mosec_agent_in_flight_batches", "mosec_agent_arena_used_bytes"):
        wait_until(lambda metric=metric: service.metric(metric) == 0, f"{metric} is zero")
    assert sum(map(max_memory, pids)) - memory < 20 << 20


@pytest.mark.parametrize("worker", ["Async", "Sync"])
def test_100_mib_for_a_slow_client_need_little_memory(service: StreamService, worker: str) -> None:
    pids = (service.status(worker)["pid"], service.process.pid)
    memory = sum(map(max_memory, pids))
    with service.open(worker, case="flood", name="slow", blocks=1600) as stream:
        if worker == "Async":
            assert service.wait_until_full(worker, "slow") < 800
        # A stream that pauses for seconds gets comments that keep it alive.
        lines = (line for line in stream if line not in (b":\n", b"\n"))
        for number in range(100):
            assert events(service.open("Async", parts=[number])) == [number]
            assert list(islice(lines, 16)) == 16 * [BLOCK_LINE]
        assert not list(lines)
    assert sum(map(max_memory, pids)) - memory < 20 << 20


@pytest.mark.long
def test_client_that_never_reads_is_disconnected(service: StreamService) -> None:
    with service.send("Async", case="flood", name="never"), service.send("Sync", case="flood", name="never"):
        time.sleep(50)  # the limit is 60 s
        assert "never: " not in service.output
        service.wait_for_log("never: CancelledError", 1)
        service.wait_for_log("never: GeneratorExit", 1)


@pytest.mark.parametrize(("worker", "case"), [("Async", "wait"), ("Async", "spin"), ("Sync", "wait")])
def test_disconnect_stops_the_generator_at_once(service: StreamService, worker: str, case: str) -> None:
    name = f"{worker} {case}"
    with service.open(worker, case=case, name=name):
        assert events(service.open("Async", parts=[1])) == [1], "a generator without `await` lets others run"
    closed_at = time.monotonic()
    service.wait_for_log(f"{name}: cancelled True", 1)
    assert time.monotonic() - closed_at < 1


def test_disconnect_before_forward_skips_it(service: StreamService) -> None:
    with service.open("Sync", case="wait", name="first"):
        with service.send("Sync", case="wait", name="queued"):
            service.wait_until_queued(1)
        service.wait_until_queued(0)
    assert events(service.open("Sync", parts=[1])) == [1]
    assert "queued: started" not in service.output


def test_disconnect_raises_at_a_full_yield(service: StreamService) -> None:
    with service.open("Sync", case="flood", name="full"), service.open("Async", case="flood", name="full"):
        service.wait_until_full("Async", "full")
    service.wait_for_log("full: CancelledError", 1)
    service.wait_for_log("full: GeneratorExit", 1)


def test_disconnect_does_not_interrupt_a_clean_up(service: StreamService) -> None:
    with service.open("Async", case="clean_up", name="complete", part={"response": {"body": "a"}}):
        service.wait_for_log("complete: cleans up", 1)
    service.wait_for_output("a cancelled request still runs")
    service.open_gate("complete")
    service.wait_for_log("complete: ended", 1)


def test_disconnect_stops_a_nested_stream_of_an_engine(service: StreamService) -> None:
    service.open("Async", case="nested", name="nested", port=service.port).close()
    assert service.get("/v1/wait/nested-closed")[2] == b"true"


@pytest.mark.parametrize("case", ["swallow_and_yield", "yield_in_finally"])
def test_generator_that_yields_after_its_cancellation_is_closed(service: StreamService, case: str) -> None:
    service.open("Async", case=case, name=case).close()
    service.wait_for_log(f"{case}: ended", 1)


def test_stuck_requests_keep_their_slots_until_the_process_restarts(tmp_path: Path) -> None:
    with serve(tmp_path, Async={"max_concurrency": 2}) as service:
        pid = service.status("Async")["pid"]
        with service.open("Async", case="wait", name="other"):
            service.open("Async", case="swallow", name="stuck").close()
            with service.send("Async", case="wait", name="next"):
                service.wait_for_output("await wait_for(name)  # stuck")
                assert "next: started" not in service.output
                service.open_gate("stuck")
                service.wait_for_log("next: started", 1)
        assert service.status("Async")["pid"] == pid
        for _ in range(2):
            service.open("Async", case="swallow", name="forever").close()
        service.wait_for_log("worker is ready", 2)
        assert service.status("Async")["pid"] != pid
        assert "cancelled requests that do not end have all slots" in service.output
