"""Tests the class method `preload` and the hints about imports, and repeats the tests of workers with the setting."""

import os
import subprocess
import sys
from pathlib import Path

import pytest
from kit import ROOT, Program, Service, call, read_metric
from kit.preload import with_preload

from mosec import Server, Worker
from mosec._preload import class_method
from mosec.testing import StartError, TestClient

SCRIPT = """
import os
from prometheus_client import Counter
from mosec import Server, Worker

CALLS = Counter("model_calls", "Calls")

class Model(Worker):
    example = 1

    @classmethod
    def preload(cls):
        print("preload ran")
        cls.loader, cls.file = os.getpid(), "REFUSE" in os.environ and open(__file__)

    def forward(self, data):
        CALLS.inc()
        return self.loader == os.getppid()

if __name__ == "__main__":
    server = Server()
    server.append_worker(Model, num=2, preload=True)
    server.run()
"""
SLOW_IMPORTS = """
from mosec import Server, Worker

class Early(Worker):
    def __init__(self):
        import slow

    def forward(self, data):
        import slow

class Late(Early):
    def __init__(self):
        self.example = 1

if __name__ == "__main__":
    server = Server()
    server.append_worker(Early, num=2)
    server.append_worker(Early, preload=True)
    server.append_worker(Late, preload=True)
    server.run()
"""
WORKER_TESTS = (
    "api_mixins calls cancellation dry_run generator_pipelines gpu_errors groups independent "
    "own_process secrets service steps stream stream_timeouts testing views web worker_metrics worker_process"
)


class Shared(Worker):
    @classmethod
    def preload(cls, name):
        cls.loaded = name, os.getpid()

    def __init__(self, name, other):
        self.name, self.loader = self.loaded

    def forward(self, data):
        return [self.name, self.loader == os.getppid()]


def client(**settings):
    server = Server()
    server.append_worker(Shared, args={"name": "small", "other": 1}, **settings)
    return TestClient(server)


def test_method_runs_in_the_template_of_a_test_client():
    with client(preload=True) as running:
        assert running.post("/inference", json=1).json() == ["small", True]


def test_method_does_not_run_without_the_setting():
    with pytest.raises(StartError, match="'loaded'.*help: the class method `preload` runs only if"), client():
        pass


@pytest.mark.parametrize("is_forked", [True, False])
def test_workers_have_the_model_and_metrics_also_after_a_refusal(tmp_path, is_forked):
    with Service(tmp_path, SCRIPT, env={} if is_forked else {"REFUSE": 1}) as service:
        assert call(f"{service.url}/inference", 1) == is_forked
        service.wait_until(lambda: read_metric(service.url, "model_calls_total", required=False) == 3, "all counts")
        assert service.output.count("preload ran") == (1 if is_forked else 3)


def test_dry_run_calls_the_method(tmp_path):
    with Program(tmp_path, SCRIPT, "--dry-run") as program:
        assert "dry run result" in program.result() and program.output.count("preload ran") == 1


@pytest.mark.parametrize(
    ("attribute", "warnings"),
    [(True, 0), (property(pytest.fail), 0), (lambda self: 1 / 0, 1), (classmethod(lambda cls, path: 1 / 0), 1)],
)
def test_other_attributes_with_this_name_are_not_called(log_records, attribute, warnings):
    class_method.call(type("Model", (Worker,), {"preload": attribute}), {})
    assert len(log_records) == warnings and not hasattr(Worker, "preload")


def test_method_may_be_async_and_take_all_arguments():
    class Model(Worker):
        @classmethod
        async def preload(cls, **args):
            cls.args = args

    class_method.call(Model, {"args": '{"size": 1}'})
    assert Model.args == {"size": 1}


def test_slow_imports_get_one_hint_for_each_stage(tmp_path):
    (tmp_path / "slow.py").write_text("import time; time.process_time = lambda: 60; import colorsys")
    with Service(tmp_path, SLOW_IMPORTS) as service:
        assert service.stop() == 0
    assert service.output.count("above all slow: with `preload=True`") == 1
    assert service.output.count("begin `__init__` with `import slow`") == 1


@pytest.mark.long
@pytest.mark.parametrize("name", WORKER_TESTS.split())
def test_forks_pass_the_tests_of_workers(tmp_path, name):
    command = [sys.executable, "-m", "pytest", "-q", Path(__file__).with_name(f"test_{name}.py")]
    done = subprocess.run(command, cwd=ROOT, env=os.environ | with_preload(tmp_path), capture_output=True, text=True)
    assert done.returncode == 0, done.stdout
    assert list(tmp_path.glob("fork-*")), "no worker was a fork"


def test_a_temporary_directory_of_the_module_is_deleted_at_the_end(tmp_path):
    script = tmp_path / "unpacks.py"
    script.write_text(
        "import tempfile\nFILES = tempfile.TemporaryDirectory()\n"
        + SCRIPT.replace("return self.loader", "return FILES.name, self.loader")
    )
    with Service(tmp_path, script) as service:
        directory, is_fork = call(service.url + "/inference", 1)
        assert is_fork and Path(directory).is_dir()
        service.process.terminate()
        service.result()
        assert not Path(directory).exists()
