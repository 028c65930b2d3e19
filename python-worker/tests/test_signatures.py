"""Tests that a deployment rejects methods that no request can call, and accepts all others."""

import importlib
import sys

import pytest
from kit import Service
from processes import run_python

from mosec._process.lifecycle import instantiate
from mosec._requests import signatures

SCRIPT = """
import functools
from mosec import Server, Worker

def supply(method):
    return functools.wraps(method)(lambda *args: method(*args, 2))

def patch(worker):
    worker.forward = functools.partial(worker.forward, times=2)

class Model(Worker):
    {}

if __name__ == "__main__":
    server = Server()
    server.append_worker(Model, max_batch_size=4)
    server.run()
"""
TWO_ROUTES = """
from mosec import Server, Worker

class Echo(Worker):
    def forward(self, data): return data

class Broken(Worker):
    def forward(self, text, times): ...

if __name__ == "__main__":
    server = Server()
    server.append_worker(Echo, route="/echo")
    server.append_worker(Broken, route="/broken")
    server.run()
"""
TWO = "def forward(self, text, times): ..."
SPEC = {"replica": 1, "stage": {"name": "model", "max_batch_size": 1}, "gets_all_requests": True}


@pytest.fixture
def define(tmp_path, monkeypatch):
    def define(*lines):
        (tmp_path / "signed.py").write_text(SCRIPT.format("\n    ".join(lines)))
        monkeypatch.syspath_prepend(tmp_path)
        return importlib.import_module("signed").Model

    yield define
    sys.modules.pop("signed", None)


@pytest.mark.parametrize(
    "lines",
    [
        [TWO, "def __init__(self): super().__init__(); self.model = 1"],
        ["def forward(data): ..."],
        ["def forward(): ..."],
        ["def forward(self, ctx): ..."],
        ["async def forward(self, data, *, context): ..."],
        ["@staticmethod", "def forward(self, data): ..."],
        ["def forward(self, data): ...", "split_request = join_results = forward"],
    ],
)
def test_uncallable_methods_are_rejected_by_deployments_and_workers(define, lines):
    worker = define(*lines)
    with pytest.raises(TypeError, match="cannot be called"):
        signatures.check_class(worker)
    with pytest.raises(TypeError, match="cannot be called"):
        instantiate(worker, SPEC)


def test_a_worker_does_not_start_if_a_value_hides_its_method(define):
    worker = define("def forward(self, data): ...", "def __init__(self): self.forward = None")
    with pytest.raises(TypeError, match="its type is NoneType"):
        instantiate(worker, SPEC)


@pytest.mark.parametrize(
    ("lines", "warnings"),
    [
        (["def forward(self, data, ctx, times=2): ..."], 0),
        (["def forward(*args): ..."], 0),
        (["@staticmethod", "def forward(data): ..."], 0),
        (["@classmethod", "def forward(cls, data): ..."], 0),
        (["forward = len"], 0),
        ([TWO, "forward = functools.partialmethod(forward, times=2)"], 0),
        (["@supply", TWO], 1),
        ([TWO, "def __init__(self): self.forward = len"], 1),
        ([TWO, "def __init__(self): self.forward = None", "def load(self): self.forward = len"], 1),
        ([TWO, "def __init__(self): patch(self)"], 1),
    ],
)
def test_working_methods_are_accepted(define, lines, warnings):
    worker = define(*lines)
    assert len(signatures.check_class(worker)) == warnings
    instantiate(worker, SPEC)


@pytest.mark.parametrize(
    ("data", "result", "expected"),
    [
        ("dict[str, int]", "str", [False, True]),
        ("list[str]", "list[str]", [True, False]),
        ("list[str]", "int", [False, False]),
        ("'Unknown'", "list", [False, False]),
    ],
)
def test_annotations_are_compared_with_the_batch_size(define, data, result, expected):
    worker = define(f"def forward(self, data: {data}) -> {result}: ...")
    assert [bool(signatures.batch_warning(worker, batching)) for batching in (False, True)] == expected


@pytest.mark.parametrize(
    ("argv", "line", "status", "text"),
    [
        (["--placeholders", "signed.py"], TWO, 1, "`forward(self, data)`"),
        (["--check", "signed:Model"], TWO, 0, '"call_error": "Model.forward cannot be called'),
        (["--placeholders", "signed.py"], "def forward(self, data: str): ...", 0, "but gets a list"),
        (["--check", "signed:Model"], "def forward(self, data: str): ...", 0, "but gets a list"),
    ],
)
def test_scripts_and_manifests_are_checked(define, tmp_path, python_path, argv, line, status, text):
    define(line)
    done = run_python("-m", "mosec.inspect", *argv, cwd=tmp_path, env={"PYTHONPATH": python_path})
    assert done.returncode == status and text in done.stdout + done.stderr


def test_an_uncallable_method_does_not_stop_other_routes(tmp_path, python_path):
    script = tmp_path / "routes.py"
    script.write_text(TWO_ROUTES)
    done = run_python("-m", "mosec.inspect", script.name, cwd=tmp_path, env={"PYTHONPATH": python_path})
    assert done.returncode == 0 and "warning: Broken.forward cannot be called" in done.stderr
    with Service(tmp_path, script) as service:
        assert [service.post(path, b"1").status for path in ("/echo", "/broken")] == [200, 500]
