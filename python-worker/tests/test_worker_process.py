"""Tests workers that start threads and processes, end their process, or create objects for an event loop."""

import json
import signal
import sys
import zipapp
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest
from kit import Program, Service, is_running, wait_until

pytestmark = pytest.mark.slow

SCRIPT = """
import asyncio, atexit, contextlib, dataclasses, multiprocessing, os, signal, subprocess, sys, threading, time
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path
from mosec import Done, Server, StepWorker, Worker

def square(number):
    return number * number

def exit_code_after(number):
    program = subprocess.Popen(["sleep", "600"])
    program.send_signal(number)
    return program.wait()

class Children(Worker):
    def forward(self, data):
        return getattr(self, data)()

    def programs(self):
        return [exit_code_after(signal.SIGTERM), exit_code_after(signal.SIGINT)]

    def pool(self):
        with multiprocessing.Pool(1) as pool:
            pool.apply_async(time.sleep, (600,))
        return multiprocessing.get_start_method()

    def executor(self):
        with ProcessPoolExecutor(1) as executor:
            return executor.submit(square, 3).result()

    def exit_in_thread(self):
        thread = threading.Thread(target=sys.exit)
        thread.start()
        thread.join()
        return "alive"

    def own_signals(self):
        for number in (signal.SIGTERM, signal.SIGINT):
            os.kill(os.getpid(), number)
        return "alive"

class ForksInInit(Worker):
    def __init__(self):
        if (child := os.fork()) == 0:
            sys.exit(7)
        self.code = os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])

    def forward(self, data):
        return self.code

@dataclasses.dataclass(frozen=True)
class Frozen(Worker):
    def forward(self, data):
        return [self.worker_id, self.stage]

class Steps(StepWorker):
    def __init__(self):
        self.size = self.max_batch_size

    def start(self, data):
        return data

    def step(self, states):
        return [Done(self.size) for _ in states]

class Loop(Worker):
    runs = 0

    def __init__(self):
        type(self).runs += 1
        self.loop, self.value = None, self.load()

    async def forward(self, data):
        value = await self.value if isinstance(self.value, asyncio.Task) else self.value
        return [value, self.runs, self.loop is asyncio.get_running_loop()]

class RunsAndKeepsLoop(Loop):
    def load(self):
        first = asyncio.run(asyncio.sleep(0, 1))
        second = asyncio.get_event_loop().run_until_complete(asyncio.sleep(0, 2))
        return asyncio.create_task(asyncio.sleep(0, first + second))

    def __init__(self):
        super().__init__()
        self.loop = asyncio.get_running_loop()

class ClosesLoop(Loop):
    def load(self):
        asyncio.get_event_loop().close()

class RefusesLoop(Loop):
    def load(self):
        with contextlib.suppress(RuntimeError):
            asyncio.get_running_loop()
            raise OSError("this call would block the event loop")

def end(how):
    atexit.register(Path(f"atexit of {how}").touch)
    if how == "child":
        multiprocessing.get_context("fork").Process(target=time.sleep, args=(600,)).start()
    elif how == "atexit":
        atexit.register(time.sleep, 600)
    elif how != "executor":
        threading.Thread(target=time.sleep, args=(600,)).start()
    if how == "interrupt":
        raise KeyboardInterrupt("\\x1b[2J")
    sys.exit(0 if how == "success" else "\\x1b[2J")

class Ends(Worker):
    def forward(self, data):
        return end(data) if data else os.getpid()

class EndsInLoop(Worker):
    async def forward(self, data):
        if data:
            asyncio.get_running_loop().run_in_executor(None, time.sleep, 600)
        return end(data) if data else os.getpid()

class EndsInStep(Steps):
    def step(self, states):
        return [Done(end(data) if data else os.getpid()) for data in states]

class FailsToStart(Worker):
    def __init__(self):
        threading.Thread(target=time.sleep, args=(600,)).start()
        raise OSError("no model here")

    def forward(self, data): ...

if __name__ == "__main__":
    multiprocessing.set_start_method("spawn")
    server = Server()
    for name in os.environ["WORKERS"].split():
        worker = globals()[name.partition("/")[0]]
        size = 4 if issubclass(worker, StepWorker) else 1
        server.append_worker(worker, route=f"/{name}", max_batch_size=size, max_concurrency=1 + (worker is EndsInLoop))
    server.run()
"""


def write_script(directory: Path) -> Path:
    (directory / "server.py").write_text(f"import os\nos.chdir({str(directory)!r})\n{SCRIPT}")
    return directory / "server.py"


def call(service: Service, route: str, data: Any = None) -> Any:
    status, _, body = service.post(f"/{route}", json.dumps(data).encode())
    assert status == 200, (body, service.output)
    return json.loads(body.removeprefix(b"data: "))


@pytest.fixture(scope="module")
def service(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Service]:
    directory = tmp_path_factory.mktemp("service")
    workers = "Children ForksInInit Frozen Steps RunsAndKeepsLoop ClosesLoop RefusesLoop"
    with Service(directory, write_script(directory), env={"WORKERS": workers}) as running:
        yield running
        assert running.stop() == 0
        assert running.log_fields("worker ended") == []


@pytest.mark.parametrize(
    ("route", "data", "result"),
    [
        ("Children", "programs", [-signal.SIGTERM, -signal.SIGINT]),
        ("Children", "pool", "spawn"),
        ("Children", "executor", 9),
        ("Children", "exit_in_thread", "alive"),
        ("Children", "own_signals", "alive"),
        ("ForksInInit", None, 7),
        ("Frozen", None, [1, "Frozen_3"]),
        ("Steps", None, 4),
        ("RunsAndKeepsLoop", None, [3, 1, True]),
        ("ClosesLoop", None, [None, 1, False]),
        ("RefusesLoop", None, [None, 2, False]),
    ],
)
def test_program_works_in_a_worker(service: Service, route: str, data: Any, result: Any) -> None:
    assert call(service, route, data) == result


def test_worker_whose_main_thread_ends_is_replaced(tmp_path: Path) -> None:
    routes = ["Ends/text", "Ends/success", "Ends/interrupt", "Ends/child", "Ends/atexit"]
    routes += ["EndsInLoop/executor", "EndsInStep/step"]

    def end_worker(route: str) -> None:
        pid, how = call(service, route), route.partition("/")[2]
        assert service.post(f"/{route}", json.dumps(how).encode())[0] in (500, 502), route
        wait_until(lambda: not is_running(pid), f"the worker of {route} has exited")
        wait_until(lambda: service.post(f"/{route}", b"null")[0] == 200, f"{route} has a new worker")
        assert (tmp_path / f"atexit of {how}").exists() == (how != "atexit"), route

    with Service(tmp_path, write_script(tmp_path), env={"WORKERS": " ".join(routes)}) as service:
        with ThreadPoolExecutor(len(routes)) as threads:
            list(threads.map(end_worker, routes))
        assert "these threads still run: Thread-1 (sleep)" in service.output
        assert "\\x1b[2J" in service.output and "\x1b" not in service.output


def test_failed_start_is_noticed_although_a_thread_runs(tmp_path: Path) -> None:
    with Program(tmp_path, write_script(tmp_path), "--port", "0", env={"WORKERS": "FailsToStart"}) as program:
        assert "no model here" in program.wait_for_log("worker cannot start", 1)[0]["error"]


def test_error_names_a_directory_in_which_no_socket_can_be_created(tmp_path: Path) -> None:
    env = {"WORKERS": "Steps", "TMPDIR": "/proc/sys"}  # even root cannot write there
    with Program(tmp_path, write_script(tmp_path), "--port", "0", env=env) as program:
        assert "in /proc/sys: set TMPDIR" in program.wait_for_log("worker cannot start", 1)[0]["error"]


FLAGS = """
import sys
from mosec import Server, Worker

class Flags(Worker):
    def forward(self, data):
        return [sys.flags.dev_mode, sys.flags.isolated]

if __name__ == "__main__":
    server = Server()
    server.append_worker(Flags)
    server.run()
"""


def test_class_in_an_archive_runs_with_strict_options_of_the_interpreter(tmp_path: Path) -> None:
    (tmp_path / "app").mkdir()
    (tmp_path / "app/__main__.py").write_text(FLAGS)
    zipapp.create_archive(tmp_path / "app")
    python = tmp_path / "python"
    python.write_text(f'#!/bin/sh\nexec "{sys.executable}" -I -X dev -W error "$@"\n')
    python.chmod(0o755)
    with Service(tmp_path, tmp_path / "app.pyz", python=str(python)) as service:
        assert call(service, "inference") == [True, 1]
        assert service.stop() == 0
        assert "Warning" not in service.output
