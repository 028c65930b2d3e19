"""Tests that a program may change the logging, streams, signals and modules of its processes."""

import json
import signal
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from kit import TIMEOUT, Program, Service, wait_until
from test_inspect import inspect
from test_start import make_spec, run_worker
from test_worker_process import call

from mosec._modes import reload

pytestmark = pytest.mark.slow

SCRIPT = Path(__file__).with_name("meddling_service.py")
each_route = pytest.mark.parametrize("route", ["batches", "tasks", "parts"])


@pytest.fixture(scope="module")
def service(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Service]:
    with Service(tmp_path_factory.mktemp("service"), SCRIPT) as running:
        yield running
        assert running.stop() == 0
        assert running.log_fields("worker ended") == []


@each_route
@pytest.mark.parametrize(
    ("function", "result"),
    [
        ("own_alarm", "handled"),
        ("write_to_closed_socket", "handled"),
        ("fork", 0),
        ("fork_and_fail", 1),
        ("fork_with_own_handler", 0),
    ],
)
def test_signals_and_forks_work(service: Service, route: str, function: str, result: Any) -> None:
    assert call(service, route, function) == result


@each_route
@pytest.mark.parametrize(
    "change",
    ["configure_logging", "silence_logging", "set_own_request_id", "break_records", "discard_stderr", "forget_start"],
)
def test_traceback_of_a_failed_request_is_logged(service: Service, route: str, change: str) -> None:
    call(service, route, change)
    status, headers, _ = service.post(f"/{route}", b'"fail"')
    assert status == 500
    wait_until(lambda: headers["x-request-id"] in service.output, "the request is logged")
    entry = next(json.loads(line) for line in service.output.splitlines() if headers["x-request-id"] in line)
    assert entry["level"] == "ERROR" and 'raise OSError("the cause")' in entry["fields"]["exc_info"]


def test_timeout_works_after_a_request_has_reset_the_alarm(service: Service) -> None:
    wait_until(lambda: service.post("/limited", b'"reset_alarm"')[0] == 200, "the handler is reset")
    assert service.post("/limited", b'"hang"')[::2] == (408, b"mosec timeout error: forward timeout after 1s")


@each_route
def test_server_survives_sigpipe_and_shows_printed_lines(service: Service, route: str) -> None:
    service.process.send_signal(signal.SIGPIPE)
    line = f"printed by {call(service, route, 'pid')}"
    wait_until(lambda: line in service.output, "the line is flushed")


@pytest.mark.parametrize("flags", [[], ["--placeholders"]])
def test_script_without_streams_can_be_deployed(tmp_path: Path, python_path: str, flags: list[str]) -> None:
    script = SCRIPT.read_text().replace("server.run()", "Batches.setting = 1; discard_stderr(); server.run()")
    (tmp_path / "server.py").write_text(script)
    status, result, errors = inspect(tmp_path, python_path, *flags, "server.py")
    assert (status, len(result["spec"]["stages"])) == (0, 4)
    assert "Batches.setting" in errors and "Traceback" not in errors


PICKLES = """
import pickle
from mosec import Worker

class Forward: ...  # the runner also has this name

def load(module):
    return pickle.loads(b"c%b\\nForward\\n." % module)

AT_IMPORT = load(b"__main__")

class Model(Worker):
    def forward(self, data):
        return AT_IMPORT is load(b"__mp_main__") is Forward
"""


def test_module_of_a_manifest_loads_the_pickles_that_it_wrote_as_a_script(tmp_path: Path, python_path: str) -> None:
    (tmp_path / "model.py").write_text(PICKLES)
    assert inspect(tmp_path, python_path, "--check", "model:Model")[0] == 0
    result, errors = run_worker(make_spec(tmp_path, main=None, module="model", **{"class": "Model"}), python_path)
    assert result["responses"] == [[0, "true"]], errors


NOTEBOOK = """
import pathlib
from mosec import Server
from mosec.testing import TestClient

if __name__ == "__main__":
    file = pathlib.Path(__file__).with_name("workers.py")
    file.write_text("import mosec\\nclass Model(mosec.Worker):\\n def forward(self, data): return 1")
    from workers import Model
    file.write_text(file.read_text().replace("return", "yield"))
    server = Server()
    server.append_worker(Model)
    with TestClient(server): ...
"""


def test_error_names_a_file_that_has_changed_since_its_import(tmp_path: Path) -> None:
    with Program(tmp_path, NOTEBOOK) as program:
        assert program.process.wait(TIMEOUT) == 1
        error = program.output.rpartition("StartError")[2]
        assert "`yield` in `forward` was read as False, but is True. If its file has changed, restart" in error


def test_reload_starts_the_script_in_the_directory_that_it_has_left(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys, "orig_argv", ["python", "-u", "../app/server.py", "--reload"])
    monkeypatch.setattr(sys.modules["__main__"], "__file__", "/home/me/../app/server.py", raising=False)
    assert reload._start_directory() == "/home/me/"
