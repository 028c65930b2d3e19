"""Compares timeouts, full queues, client disconnects and crashed processes."""

import json
import os
import re
import signal
import time
from pathlib import Path

from harness import ANY, Difference, Run, case
from harness.actions import actions, wait_for_workers
from harness.service import Service
from harness.wire import encode_request

PATH_IN_ERROR = re.compile(r"mosec timeout error: \[14\]`forward` timeout after 0\.3s: <frame at 0x.*")


@case(
    differs=[
        Difference(
            "timeout of the worker / body",
            PATH_IN_ERROR,
            "mosec timeout error: forward timeout after 0.3s",
            "D15: the error contains no file path",
        ),
        Difference("timeout of the worker / header content-length", ANY, "47", "D15: the error contains no file path"),
    ],
)
def test_timeouts_result_in_status_408(run: Run) -> None:
    """Responses with 408, because of the timeout of the worker or of the service."""
    with run.serve("actor.py", "--worker-timeout", "0.3", "--timeout", "2000") as service:
        run.record("timeout of the worker", service.post(actions(sleep=5)), spec={"status": 408})
        run.record("worker continues", service.post(b"1"), spec="200 1")
        run.record("forward ignores errors", service.post(actions(sleep_despite_errors=5)).status, spec=408)
        for where in ("decode", "encode"):
            response = service.post(json.dumps({f"{where} slowly": 0.6}).encode())
            run.record(f"time to {where}", response.status, spec=200)
    with run.serve("actor.py", "--worker-timeout", "0.3", "--warm") as service:
        run.record("time to warm up", "warmup successfully" in service.stderr, spec=True)
    with run.serve("actor.py", "--worker-timeout", "15", "--timeout", "2000") as service:
        first = service.in_background(service.post, actions(wait_for="go", note="a"))
        service.wait_for_notes("started", 1)
        second = service.in_background(service.post, actions(note="b"))
        run.record("timeout of the service", first.result(), spec="408 inference timeout")
        run.record("timeout in the queue", second.result().summary(), spec="408 inference timeout")
        service.release("go")
        service.wait_until(lambda: service.post(b"1").status == 200)
        run.record("started requests", service.read_notes("started").split(), spec=["a"])
        run.record("in progress", service.wait_for_in_progress(0), spec=True)
    with run.serve("actor.py", "--worker-timeout", "0.4", "--batch", "4", "--window", "9000") as service:
        responses = service.post_all([actions(sleep=2), b"1", b"2", b"3"])
        run.record("timeout of a batch", [response.status for response in responses], spec=[408] * 4)


@case()
def test_capacity_limits_waiting_requests(run: Run) -> None:
    """`--capacity` does not limit running requests."""
    with run.serve("actor.py", "--capacity", "2", "--timeout", "15000") as service:
        first = service.in_background(service.post, actions(wait_for="go", note="x"))
        service.wait_for_notes("started", 1)
        calls = [service.in_background(service.post, b"1") for _ in range(11)]
        # One request runs and two wait. Wait until the other nine are rejected before "go" frees the queue.
        service.wait_until(lambda: sum(call.done() for call in calls) >= 9)
        run.record("GET / while the queue is full", service.get("/").status, spec=200)
        run.record("another request", service.post(b"1"), spec="429 too many request: task queue is full")
        run.record("another empty request", service.post(b""), spec="200 no data provided")
        service.release("go")
        responses = [call.result() for call in (first, *calls)]
        run.record("accepted of twelve", sum(response.status == 200 for response in responses), spec=3)
        run.record(
            "others",
            {response.summary() for response in responses if response.status != 200},
            spec={"429 too many request: task queue is full"},
        )
        run.record("after the queue is empty", service.post(b"1").status, spec=200)


@case()
def test_slow_later_stage_causes_rejections(run: Run) -> None:
    """A slow second stage fills the queues of both stages. After that, the first stage rejects requests."""
    with run.serve("actor.py", "--second", "--capacity", "2", "--timeout", "15000") as service:
        calls = [service.in_background(service.post, actions(second_stage_waits_for="go"))]
        service.wait_for_notes("second", 1)
        # Send requests until three in a row are rejected. Wait briefly after each, until it has reached its queue.
        while len(calls) < 20 and not all(call.done() for call in calls[-3:]):
            calls.append(service.in_background(service.post, b"1"))
            service.wait_until(calls[-1].done, timeout=0.5)
        service.release("go")
        responses = [call.result().summary() for call in calls]
        run.record("accepted", sum(response.startswith("200 ") for response in responses), spec=6)
        run.record("others", set(responses[-3:]), spec={"429 too many request: task queue is full"})


CLEANED_UP = "D10: requests of disconnected clients are cleaned up"


@case(
    differs=[
        Difference("in progress", False, True, CLEANED_UP, optional=True),
        Difference("in progress after an incomplete body", False, True, CLEANED_UP, optional=True),
    ]
)
def test_disconnected_clients_do_not_affect_other_requests(run: Run) -> None:
    """Other requests succeed, and the number of requests in progress returns to zero."""
    with run.serve("actor.py", "--timeout", "5000") as service:
        with service.connect() as connection:
            connection.send(encode_request("POST", "/inference", actions(wait_for="go", note="running")))
            service.wait_for_notes("started", 1)
        service.release("go")
        run.record("next", service.post(b"1").summary(), spec="200 1")
        run.record("in progress", service.wait_for_in_progress(0))
        with service.connect() as connection:
            connection.send(encode_request("POST", "/inference", b"1" * 10)[:-5])
        run.record("next after an incomplete body", service.post(b"1").summary(), spec="200 1")
        run.record("in progress after an incomplete body", service.wait_for_in_progress(0))


@case(differs=[Difference("in progress", False, True, CLEANED_UP)])
def test_crash_after_a_disconnect_does_not_affect_other_requests(run: Run) -> None:
    """A request crashes the worker after its client has disconnected."""
    with run.serve("actor.py", "--workers", "2", "--timeout", "3000") as service:
        with service.connect() as connection:
            connection.send(encode_request("POST", "/inference", actions(note="x", wait_for="go", exit=3)))
            service.wait_for_notes("started", 1)
        service.release("go")
        run.record("next", service.post(b"1").summary(), spec="200 1")
        run.record("in progress", service.wait_for_in_progress(0), spec=False)


@case(differs=[Difference("accepted while the worker is busy", False, True, "D18: expired requests leave the queue")])
def test_expired_requests_do_not_fill_the_queue(run: Run) -> None:
    with run.serve("actor.py", "--capacity", "2", "--timeout", "2000", "--worker-timeout", "20") as service:
        calls = [service.in_background(service.post, actions(wait_for="go", note="x"))]
        service.wait_for_notes("started", 1)
        calls += [service.in_background(service.post, b"1") for _ in range(4)]
        statuses = {call.result().status for call in calls}
        run.record("statuses", sorted(statuses), spec=[408, 429])
        accepted = service.wait_until(lambda: service.post(b"1").status != 429, timeout=3)
        run.record("accepted while the worker is busy", accepted, spec=False)
        service.release("go")
        run.record("accepted after that", service.wait_until(lambda: service.post(b"1").status == 200), spec=True)


CRASHED = "500 the worker process died while handling this request"
TIMED_OUT = "408 inference timeout"


@case(differs=[Difference("crashing request", TIMED_OUT, CRASHED, "D1: the client gets an error immediately")])
def test_crashed_worker_is_replaced_by_one_with_the_same_id(run: Run) -> None:
    """Other requests succeed."""
    with run.serve("actor.py", "--workers", "2", "--timeout", "6000") as service:
        run.record("crashing request", service.post(actions(exit=3)).summary(), spec=TIMED_OUT)
        run.record("ids", wait_for_workers(service), spec=[1, 2])
        run.record("GET /", service.get("/").status, spec=200)
        run.record("exit code", service.stop(), spec=0)


def is_shutting_down(response: str) -> bool:
    """Returns whether the service is shutting down. Its port may already be closed when the request arrives."""
    # MOSEC may also exit between accepting the connection and responding.
    return response in ("503 gracefully shutting down", "refused ", "closed ")


@case(
    differs=[
        Difference("crashing request", TIMED_OUT, CRASHED, "D1: the client gets an error immediately"),
        Difference("next", is_shutting_down, "200 1", "D3: the worker is restarted"),
        Difference("exits", True, False, "D3: the worker is restarted"),
    ]
)
def test_only_worker_is_restarted_after_a_crash(run: Run) -> None:
    with run.serve("actor.py", "--timeout", "6000") as service:
        run.record("crashing request", service.post(actions(exit=3)).summary(), spec=TIMED_OUT)
        run.record("next", service.post(b"1").summary())
        has_exited = run.side.is_reference and service.wait_for_exit() != "still running"
        run.record("exits", has_exited or service.process.poll() is not None, spec=True)
        run.record("exit code", service.stop(), spec=0)


UNSUPPORTED_TYPES = {"str": "str", "none": "NoneType", "number": "int"}


@case(
    differs=[
        Difference(
            kind,
            [TIMED_OUT] * 2,
            [f"500 encoding error: serialize returned {name}, expected bytes", "200 1"],
            "D8: only the invalid item fails, and immediately",
        )
        for kind, name in UNSUPPORTED_TYPES.items()
    ]
)
def test_unsupported_return_type_of_serialize_fails_only_its_item(run: Run) -> None:
    """Only the affected item fails, and no process crashes."""
    options = ("--workers", "2", "--batch", "2", "--window", "4900", "--timeout", "5000")
    for kind in UNSUPPORTED_TYPES:
        with run.serve("actor.py", *options) as service:
            bodies = [json.dumps({"as": kind, "text": "x"}).encode(), b"1"]
            run.record(kind, [response.summary() for response in service.post_all(bodies)], spec=[TIMED_OUT] * 2)


@case(
    differs=[
        Difference(kind, TIMED_OUT, CRASHED, "D1: the client gets an error immediately")
        for kind in ("SystemExit", "KeyboardInterrupt")
    ]
)
def test_system_exit_and_keyboard_interrupt_fail_only_their_requests(run: Run) -> None:
    with run.serve("actor.py", "--workers", "3", "--timeout", "6000") as service:
        responses = service.post_all([actions(forward=[kind, 0]) for kind in ("SystemExit", "KeyboardInterrupt")])
        for kind, response in zip(("SystemExit", "KeyboardInterrupt"), responses, strict=True):
            run.record(kind, response.summary(), spec=TIMED_OUT)
        run.record("next", service.post(b"1").summary(), spec="200 1")


def worker_processes(service: Service) -> list[int]:
    """Returns the ids of the worker processes."""
    markers = ("spawn_main", "mosec.runner")
    return [pid for pid in service.processes() if any(marker in command_line(pid) for marker in markers)]


def server_process(service: Service) -> int:
    """Returns the id of the process that sends requests to workers. MOSEC uses a child process of the script."""
    (pid,) = [pid for pid in service.processes() if "config.json" in command_line(pid)] or [service.process.pid]
    return pid


def command_line(pid: int) -> str:
    try:
        return Path(f"/proc/{pid}/cmdline").read_text()
    except OSError:
        return ""


READS_COMPLETELY = "D22: a worker can read a request completely even if the server is paused"


@case(
    differs=[
        Difference("a large body", TIMED_OUT, "200 8000002", READS_COMPLETELY),
        Difference("continues", False, True, READS_COMPLETELY),
    ]
)
def test_request_survives_a_pause_of_the_server(run: Run) -> None:
    """A pause of three seconds, which can occur on a busy host."""
    with run.serve("actor.py", "--timeout", "9000") as service:
        (worker,) = worker_processes(service)
        server = server_process(service)
        os.kill(worker, signal.SIGSTOP)
        pending = service.in_background(service.post, json.dumps("x" * 8_000_000).encode())
        service.wait_for_in_progress(1)
        time.sleep(0.5)  # time for MOSEC's server to send the first part, which cannot be observed from outside
        os.kill(server, signal.SIGSTOP)
        os.kill(worker, signal.SIGCONT)
        time.sleep(3)  # longer than MOSEC's workers wait for the second part
        os.kill(server, signal.SIGCONT)
        response = pending.result()
        run.record("a large body", response.summary() if response.status != 200 else f"200 {len(response.body)}")
        run.record("continues", service.wait_until(lambda: service.post(b"1").summary() == "200 1"), spec=False)


@case(
    differs=[Difference("a large response", TIMED_OUT, "200 8000000", "D22: a pause of the server loses no response")],
)
def test_response_survives_a_pause_of_the_server(run: Run) -> None:
    """A pause of three seconds, which can occur on a busy host."""
    with run.serve("actor.py", "--workers", "2", "--timeout", "9000") as service:
        wait_for_workers(service)
        server = server_process(service)
        large = {"note": "x", "wait for": "go", "as": "bytes", "text": "x", "times": 8_000_000}
        pending = service.in_background(service.post, json.dumps(large).encode())
        service.wait_for_notes("started", 1)
        os.kill(server, signal.SIGSTOP)
        service.release("go")
        time.sleep(3)  # longer than MOSEC's workers wait to write the second part
        os.kill(server, signal.SIGCONT)
        response = pending.result()
        run.record("a large response", response.summary() if response.status != 200 else f"200 {len(response.body)}")
        run.record("continues", service.post(b"1").summary(), spec="200 1")
