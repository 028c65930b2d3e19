"""Compares start, readiness and shutdown, including their effects on processes, ports and directories."""

import itertools
import json
import os
import signal
import socket
import tempfile

from harness import ABSENT, Difference, Run, case
from harness.actions import actions, wait_for_workers
from harness.service import START_TIMEOUT, Service


def port_is_free(service: Service) -> bool:
    """Waits until the port is free. Returns false after a timeout."""

    def can_bind() -> bool:
        with socket.socket() as probe:
            probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            try:
                probe.bind(("0.0.0.0", service.port))
            except OSError:
                return False
            return True

    return service.wait_until(can_bind)


@case(differs=[Difference("init", ["0"], ["1"], "announced: `worker_id` is set before `__init__`")])
def test_port_opens_after_all_stages_have_warmed_up(run: Run) -> None:
    with run.serve("lifecycle.py", wait=False) as service:
        run.record("init", service.wait_for_notes("init", 1), spec=["0"])
        run.record("while loading", service.get("/").status, spec="refused")
        service.release("may load")
        run.record("warm-up", service.wait_for_notes("warm", 1), spec=["Slow_1 1"])
        run.record("while warming up", service.get("/").status, spec="refused")
        service.release("may warm up")
        service.wait_until_ready()
        run.record("ready", service.post(b"1").summary(), spec="200 1")


@case()
def test_requests_are_distributed_to_all_workers(run: Run) -> None:
    with run.serve("actor.py", "--workers", "3") as service:
        run.record("ready", wait_for_workers(service, 3), spec=[1, 2, 3])
        worker_ids: set[int] = set()
        # Three requests may not be enough, because MOSEC skips workers that are slow to fetch their next request.
        for _ in range(200):
            worker_ids.add(json.loads(service.post(actions(about=1)).body)["worker_id"])
            if len(worker_ids) == 3:
                break
        run.record("workers", sorted(worker_ids), spec=[1, 2, 3])


@case()
def test_examples_run_before_the_service_is_ready(run: Run) -> None:
    with run.serve("lifecycle.py", "--scenario", "examples") as service:
        run.record("notes", sorted(service.read_notes("examples").splitlines()))
        run.record("continues", service.post(b"1").summary(), spec="200 1")


@case()
def test_sigterm_and_sigint_stop_all_processes(run: Run) -> None:
    """After SIGTERM or SIGINT, the exit code is 0, and no process is left."""
    for number in (signal.SIGTERM, signal.SIGINT):
        with run.serve("actor.py") as service:
            run.record(f"{number.name} / ready", service.post(b"1").status, spec=200)
            service.signal(number)
            run.record(f"{number.name} / port", port_is_free(service), spec=True)
            run.record(f"{number.name} / exit code", service.wait_for_exit(), spec=0)
            have_exited = service.wait_until(lambda service=service: not service.processes())
            run.record(f"{number.name} / processes have exited", have_exited, spec=True)
    with run.serve("lifecycle.py", "--scenario", "process") as service:
        service.stop()
        run.record("run() returns", service.stdout.splitlines(), spec=["run() has returned"])


RETRY_AFTER = "announced: temporary errors say when to retry"


@case(
    differs=[
        Difference("GET / / header retry-after", ABSENT, "1", RETRY_AFTER),
        Difference("POST / header retry-after", ABSENT, "1", RETRY_AFTER),
        Difference("metrics count rejections", False, True, "D20: every response of a route is counted"),
    ],
)
def test_shutdown_finishes_accepted_requests(run: Run) -> None:
    """New requests are rejected, and further signals have no effect."""
    with run.serve("actor.py", "--timeout", "9000") as service:
        running = service.in_background(service.post, b'{"wait for": "go", "note": "x", "value": 1}')
        service.wait_for_notes("started", 1)
        service.signal()
        service.wait_until(lambda: service.get("/").status != 200)
        run.record("GET /", service.get("/"), spec="503 gracefully shutting down")
        run.record("POST", service.post(b"1"), spec="503 gracefully shutting down")
        run.record("POST, empty", service.post(b"").summary(), spec="503 gracefully shutting down")
        run.record("OpenAPI document", service.get("/openapi/metadata.json").status, spec=200)
        run.record("unknown path", service.post(b"1", "/other").status, spec=404)
        run.record("GET", service.get("/inference").status, spec=405)
        run.record("metrics", service.get("/metrics").status, spec=200)
        run.record("metrics count rejections", 'code="503"' in service.get("/metrics").body.decode(), spec=False)
        service.signal()
        service.signal(signal.SIGINT)
        run.record("GET / after more signals", service.get("/").status, spec=503)
        service.release("go")
        run.record("accepted request", running.result(), spec={"status": 200})
        run.record("exit code", service.wait_for_exit(), spec=0)
        run.record("port", port_is_free(service), spec=True)


@case()
def test_shutdown_takes_at_most_the_timeout(run: Run) -> None:
    with run.serve("actor.py", "--timeout", "1000") as service:
        running = service.in_background(service.post, b'{"wait for": "never", "note": "x"}')
        service.wait_for_notes("started", 1)
        service.signal()
        run.record("response", running.result().status)
        run.record("exit code", service.wait_for_exit(), spec=0)
        run.record("processes have exited", service.wait_until(lambda: not service.processes()), spec=True)


@case()
def test_accepted_requests_finish_if_workers_get_the_signal_too(run: Run) -> None:
    """Ctrl-C in a terminal sends SIGINT to the service and its workers."""
    with run.serve("actor.py", "--workers", "2", "--timeout", "9000") as service:
        running = service.in_background(service.post, b'{"wait for": "go", "note": "x"}')
        service.wait_for_notes("started", 1)
        os.killpg(service.process.pid, signal.SIGINT)
        service.wait_until(lambda: service.get("/").status != 200)
        service.release("go")
        run.record("accepted request", running.result().status, spec=200)
        run.record("exit code", service.wait_for_exit(), spec=0)


@case(differs=[Difference("processes are left", True, False, "D11: workers exit with their parent process")])
def test_workers_exit_if_the_main_process_is_killed(run: Run) -> None:
    # A killed service does not delete its working directory. The test creates it in a temporary directory.
    with (
        tempfile.TemporaryDirectory() as directory,
        run.serve("actor.py", "--path", os.path.join(directory, "work")) as service,
    ):
        service.signal(signal.SIGKILL)
        run.record("exit code", service.wait_for_exit(), spec=-9)
        run.record("processes are left", not service.wait_until(lambda: not service.processes(), timeout=4), spec=True)


@case(
    differs=[
        Difference("raises in init / exit code", 0, 1, "D2: failed starts return an error"),
        Difference("exits in init / exit code", 0, 1, "D2: failed starts return an error"),
        Difference("raises in init / starts", 1, 3, "D4: the service gives up after three failed starts in a row"),
    ]
)
def test_service_exits_if_no_worker_can_start(run: Run) -> None:
    for scenario in ("raises in init", "exits in init"):
        with run.serve("lifecycle.py", "--scenario", scenario, wait=False) as service:
            run.record(f"{scenario} / exit code", service.wait_for_exit(), spec=0)
            run.record(f"{scenario} / port", service.get("/").status, spec="refused")
            raises = scenario == "raises in init"
            run.record(f"{scenario} / log contains the error", "no model here" in service.stderr, spec=raises)
            run.record(f"{scenario} / starts", len(service.read_notes("init").split()), spec=int(raises))


@case(differs=[Difference("pauses grow", False, True, "D4: the pauses between failed starts increase")])
def test_service_continues_if_one_of_two_workers_fails_repeatedly(run: Run) -> None:
    with run.serve("lifecycle.py", "--scenario", "repeatedly fails") as service:
        service.release("may fail")
        service.wait_until(lambda: len(service.read_notes("starts").split()) >= 9, START_TIMEOUT)
        starts = [float(at) for at in service.read_notes("starts").split()[:9]]
        pauses = [after - before for before, after in itertools.pairwise(starts)]
        # In this project, the pauses increase from 0 to 6.4 s. They include the start of a process.
        # The minimum of several pauses ignores single slow starts.
        run.record("pauses grow", min(pauses[-2:]) - min(pauses[:3]) > 1.5, spec=False)
        run.record("other worker", service.post(b"1").summary(), spec="200 1")
        run.record("exit code", service.stop(), spec=0)


@case()
def test_service_starts_if_one_of_two_workers_cannot_start(run: Run) -> None:
    with run.serve("lifecycle.py", "--scenario", "half of workers fail", wait=False) as service:
        service.wait_until(
            lambda: len(service.read_notes("starts").split()) >= 4 or service.process.poll() is not None, START_TIMEOUT
        )
        service.release("may load")
        service.wait_for_start_or_exit()
        run.record("response", service.post(b"1").summary(), spec="200 1")
        run.record("exit code", service.stop(), spec=0)


@case()
def test_signal_stops_a_service_that_is_still_starting(run: Run) -> None:
    with run.serve("lifecycle.py", wait=False) as service:
        service.wait_for_notes("init", 1)
        service.signal()
        run.record("exit code", service.wait_for_exit(), spec=0)
        run.record("processes have exited", service.wait_until(lambda: not service.processes()), spec=True)


@case(
    differs=[
        Difference(f"{scenario} / exit code", 0, 1, "D2: the exit code shows that a daemon has exited")
        for scenario in ("process", "popen")
    ],
)
def test_service_exits_with_its_daemon(run: Run) -> None:
    for scenario in ("process", "popen"):
        with run.serve("lifecycle.py", "--scenario", scenario) as service:
            run.record(f"{scenario} / ready", service.get("/").status, spec=200)
            service.release("daemon may end")
            run.record(f"{scenario} / exit code", service.wait_for_exit(), spec=0)
            have_exited = service.wait_until(lambda service=service: not service.processes())
            run.record(f"{scenario} / processes have exited", have_exited, spec=True)


NOT_PASSED_ON = "D9: a stage's environment variables are not passed to later stages"


@case(
    differs=[
        Difference(
            method,
            ['[1, "a", "a", ""]', '[2, "b", "b", ""]'],
            ['[1, "a", "a", null]', '[2, "b", "b", null]'],
            NOT_PASSED_ON,
        )
        for method in ("spawn", "fork")
    ]
)
def test_each_worker_has_its_own_environment(run: Run) -> None:
    """Worker n gets the environment variables in `env[n - 1]`."""
    for options in ((), ("--fork",)):
        key = "fork" if options else "spawn"
        with run.serve("lifecycle.py", "--scenario", "env", *options) as service:
            responses: set[str] = set()
            service.wait_until(lambda responses=responses, service=service: collect_responses(service, responses) == 2)
            run.record(key, sorted(responses))


def collect_responses(service: Service, responses: set[str]) -> int:
    """Adds the responses of two requests to `responses`. Returns the number of different responses."""
    responses.update(json.dumps(json.loads(response.body)) for response in service.post_all([b"1"] * 2))
    return len(responses)


@case()
def test_working_directory_is_created_and_deleted(run: Run) -> None:
    """`--path` sets the working directory."""
    with tempfile.TemporaryDirectory() as directory:
        path = os.path.join(directory, "work")
        with run.serve("actor.py", "--path", path) as service:
            run.record("ready", service.post(b"1").status, spec=200)
            run.record("exists", os.path.isdir(path), spec=True)
            run.record("exit code", service.stop(), spec=0)
            run.record("exists after the shutdown", os.path.exists(path), spec=False)
        with run.serve("actor.py", env={"MOSEC_PATH": path}) as service:
            run.record("by the environment", os.path.isdir(path), spec=True)
        with run.serve("actor.py", env={"TMPDIR": directory}) as service:
            run.record("without the option", [service.post(b"1").status, service.stop()], spec=[200, 0])
            run.record("remaining files", os.listdir(directory), spec=[])


@case(differs=[Difference("new stream / header retry-after", ABSENT, "1", RETRY_AFTER)])
def test_shutdown_finishes_streams(run: Run) -> None:
    """New streams are rejected."""
    with run.serve("sse.py", "--timeout", "9000") as service:
        stream = service.stream(b'[{"send": "1"}, {"wait for": "go"}, {"send": "2"}]')
        stream.read_until(b"data: 1\n\n")
        service.signal()
        service.wait_until(lambda: service.get("/").status != 200)
        run.record("new stream", service.post(b"[]"), spec="503 gracefully shutting down")
        service.release("go")
        end = stream.read_to_end()
        run.record("stream", [end, stream.response.body.decode()], spec=["complete", "data: 1\n\ndata: 2\n\n"])
        run.record("exit code", service.wait_for_exit(), spec=0)


@case(
    differs=[
        Difference("all events", False, True, "D6: the limit applies to pauses, also while draining"),
        Difference("exit code", "still running", 0, "D5: workers do not wait forever to send an event"),
    ]
)
def test_shutdown_finishes_streams_that_exceed_the_timeout(run: Run) -> None:
    """The stream takes longer than `--timeout`."""
    with run.serve("sse.py", "--timeout", "2000", "--worker-timeout", "60") as service:
        stream = service.stream(json.dumps([{"send": "1"}, {"sleep": 0.2}] * 20).encode())
        stream.read_until(b"data: 1\n\n")
        service.signal()
        run.record("end", stream.read_to_end(), spec="complete")
        run.record("all events", stream.response.body.count(b"data: 1\n\n") == 20, spec=False)
        run.record("exit code", service.wait_for_exit(8), spec="still running")


ARRAY_IS_VALID = "announced: an array is a valid example"


@case(
    differs=[
        Difference("service", "refused ", "200 1", ARRAY_IS_VALID),
        Difference("examples", "", "array [1 2]", ARRAY_IS_VALID),
    ]
)
def test_numpy_array_is_a_valid_example(run: Run) -> None:
    """An array has no truth value, so `if example` raises an error."""
    with run.serve("array_example.py", wait=False) as service:
        service.wait_for_start_or_exit()
        run.record("service", service.post(b"1").summary(), spec="refused ")
        run.record("examples", service.read_notes("examples").split("\n")[0], spec="")


@case()
def test_workers_use_the_search_path_of_the_script(run: Run) -> None:
    with run.serve("search.py") as service:
        run.record("response", service.post(b"1"), spec="200 1")


@case()
def test_script_without_main_guard_serves_requests(run: Run) -> None:
    """Worker processes run the whole script, including `server.run()`, and still serve requests."""
    with run.serve("bare.py") as service:
        run.record("response", service.post(b"1"), spec={"status": 200})
        run.record("exit code", service.stop(), spec=0)
