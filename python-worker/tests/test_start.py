"""Tests the start of a worker process with a fake channel to the node agent, which records the worker's calls."""

import json
import os
from pathlib import Path
from typing import Any

import pytest
from processes import run_python

from mosec._batching.forward import Forward
from mosec._process import lifecycle
from mosec.worker import Worker

pytestmark = pytest.mark.slow

# Replaces the native channel with a fake, and prints the recorded calls as the last line.
HARNESS = """
import json, sys, types
import mosec
sys.path.insert(0, {tests!r})
from fake_channel import FakeChannel
channel = FakeChannel([[(3, b'{{"from": "client"}}')]])
mosec._native.Channel = types.SimpleNamespace(attach=lambda: (channel, {spec!r}))
sys.path.remove({tests!r})
from mosec import runner
status = runner.main()
responses = [[code, payload.decode()] for items in channel.responses.values() for code, payload in items]
print(json.dumps({{"status": status, "calls": channel.calls, "responses": responses}}))
"""

SCRIPT = """
import os, signal, sys
import helper
from mosec import Worker

class ProcessInfo(Worker):
    def __init__(self):
        self.attributes_in_init = (self.worker_id, self.stage, self.max_batch_size)

    def forward(self, data):
        return {
            "data": data,
            "in_init": self.attributes_in_init,
            "in_forward": (self.worker_id, self.stage, self.max_batch_size),
            "modules": [__name__, type(self).__module__],
            "is_in_main": getattr(sys.modules["__main__"], "ProcessInfo", None) is ProcessInfo,
            "argv": sys.argv,
            "cwd": os.getcwd(),
            "path": sys.path[0],
            "helper": helper.VALUE,
            "handled": [callable(signal.getsignal(number)) for number in (signal.SIGTERM, signal.SIGINT)],
        }

class Outer:
    class Inner(ProcessInfo):
        pass

class Broken(ProcessInfo):
    def __init__(self):
        raise OSError("no model here")

if __name__ == "__main__":
    raise AssertionError("this part must not run in a worker")
"""


@pytest.fixture
def service(tmp_path: Path) -> Path:
    (tmp_path / "app").mkdir()
    (tmp_path / "app" / "server.py").write_text(SCRIPT)
    (tmp_path / "app" / "helper.py").write_text("VALUE = 7\n")
    return tmp_path


def make_spec(directory: Path, **changes: Any) -> dict[str, Any]:
    source = {"dir": str(directory), "main": "app/server.py", "argv": ["--x", "1"], "python": None}
    stage = {
        "name": "ProcessInfo_1",
        "module": "__main__",
        "class": "ProcessInfo",
        "replicas": 2,
        "max_batch_size": 1,
        "max_wait": 10,
        "timeout": 3000,
    }
    stage |= {key: value for key, value in changes.items() if key in stage}
    source |= {key: value for key, value in changes.items() if key in source}
    return {"source": source, "stage": stage, "replica": 2}


def run_worker(spec: dict[str, Any], python_path: str) -> tuple[dict[str, Any], str]:
    """Runs a worker process with one request. Returns its status, calls and responses, and its log."""
    harness = HARNESS.format(tests=str(Path(__file__).parent), spec=json.dumps(spec))
    done = run_python("-c", harness, env=os.environ | {"PYTHONPATH": python_path})
    assert done.returncode == 0, done.stderr
    return json.loads(done.stdout.splitlines()[-1]), done.stderr


@pytest.mark.parametrize("name", ["ProcessInfo", "Outer.Inner"])
def test_script_is_loaded_as_multiprocessing_loads_it(service: Path, python_path: str, name: str) -> None:
    result, _ = run_worker(make_spec(service, **{"class": name}), python_path)
    assert (result["status"], result["calls"]) == (0, ["ready", "started", "ended"])
    ((code, payload),) = result["responses"]
    assert code == 0
    assert json.loads(payload) == {
        "data": {"from": "client"},
        "in_init": [2, "ProcessInfo_1", 1],
        "in_forward": [2, "ProcessInfo_1", 1],
        "modules": ["__mp_main__", "__mp_main__"],
        "is_in_main": True,
        "argv": ["app/server.py", "--x", "1"],
        "cwd": str(service),
        "path": str(service / "app"),
        "helper": 7,
        "handled": [True, True],
    }


def test_class_is_imported_from_the_scripts_search_path(
    service: Path, python_path: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    (service / "more").mkdir()
    (service / "more" / "stages.py").write_text("from server import ProcessInfo\n")
    monkeypatch.setenv("MOSEC_INTERNAL_SEARCH_PATH", json.dumps([[str(service / "more")], []]))
    result, errors = run_worker(make_spec(service, module="stages"), python_path)
    assert result["status"] == 0, errors
    payload = json.loads(result["responses"][0][1])
    assert payload["path"] == str(service / "more")


def test_class_can_be_loaded_from_a_module_without_a_script(service: Path, python_path: str) -> None:
    result, _ = run_worker(make_spec(service / "app", main=None, module="server"), python_path)
    ((code, payload),) = result["responses"]
    assert (code, json.loads(payload)["modules"]) == (0, ["server", "server"])


@pytest.mark.parametrize(
    ("changes", "text"),
    [
        ({"class": "Broken"}, "OSError: no model here"),
        ({"class": "Absent"}, "there is no Absent in module __main__"),
        ({"class": "Outer"}, "__main__:Outer is not a subclass of mosec.Worker"),
        ({"module": "absent"}, "No module named 'absent'"),
        ({"main": "absent.py"}, "No such file or directory"),
    ],
)
def test_failed_start_reports_its_error(service: Path, python_path: str, changes: dict[str, Any], text: str) -> None:
    result, _ = run_worker(make_spec(service, **changes), python_path)
    assert result["status"] == 1 and result["responses"] == []
    (call,) = result["calls"]
    assert call.startswith("failed: Traceback") and text in call


@pytest.mark.parametrize(
    ("lines", "text"),
    [
        ("raise SystemExit(0)", "SystemExit: 0"),
        ("def broken(:", "SyntaxError"),
        ("from mosec import Server\nServer().run()", "no worker registered"),
    ],
)
def test_script_that_cannot_be_loaded_reports_its_error(
    tmp_path: Path, python_path: str, lines: str, text: str
) -> None:
    (tmp_path / "app").mkdir()
    (tmp_path / "app" / "server.py").write_text(lines)
    result, _ = run_worker(make_spec(tmp_path), python_path)
    assert result["status"] == 1 and text in result["calls"][0]


class RecordsData(Worker):
    def __init__(self) -> None:
        self.seen: list[Any] = []

    def forward(self, data: Any) -> Any:
        if data == "bad":
            raise ValueError("cannot")
        self.seen.append(data)


class AmbiguousTruth:
    def __bool__(self) -> bool:
        raise ValueError("the truth value of an array is ambiguous")


def test_warm_up_passes_examples_unchanged() -> None:
    array = AmbiguousTruth()
    for given, seen in [({"example": [1, 2]}, [[1, 2]]), ({"example": 0}, []), ({"example": array}, [array])]:
        worker = type("W", (RecordsData,), given)()
        lifecycle.warm_up(worker, Forward(worker).warm_up)
        assert worker.seen == seen
    worker = type("W", (RecordsData,), {"example": 1, "multi_examples": [2, 3]})()
    lifecycle.warm_up(worker, Forward(worker).warm_up)
    assert worker.seen == [2, 3]


def test_failing_example_does_not_stop_the_worker(service: Path, python_path: str) -> None:
    script = service / "app" / "server.py"
    script.write_text(
        "from mosec import Worker\nclass ProcessInfo(Worker):\n    example = 'bad'\n"
        "    def forward(self, data):\n        return data['from']\n"
    )
    result, log = run_worker(make_spec(service), python_path)
    assert result["responses"] == [[0, '"client"']]
    assert '"level": "ERROR"' in log and "<ProcessInfo_1|2> warmup failed" in log
