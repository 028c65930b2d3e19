"""The argument `model_files` of stages. tests/environments/hosts/model_files has the downloads."""

import json
import sys
from pathlib import Path
from typing import Any

import pytest
from kit import Sandbox, Service, call

from mosec import Runtime, Worker

pytestmark = pytest.mark.slow

SCRIPT = """
import os, pathlib, mosec

class Read(mosec.Worker):
    def __init__(self):
        self.texts = [pathlib.Path(os.environ[f"MOSEC_MODEL_DIR{end}"], "w").read_text() for end in ("", "_2")]

    def forward(self, _):
        return self.texts

server = mosec.Server()
server.append_worker(Read, timeout=60, model_files=[{"path": "a"}, pathlib.Path(__file__).parent / "b/w"])
if __name__ == "__main__":
    server.run()
"""
TEST = """
from mosec.testing import TestClient
from server import server
with TestClient(server, "--timeout=60000") as client:
    assert client.post("/inference", json=1).json() == ["a", "b"]
"""


def test_paths_are_found_from_any_working_directory(tmp_path: Path) -> None:
    for name in "ab":
        (tmp_path / name).mkdir()
        (tmp_path / name / "w").write_text(name)
    with Service(tmp_path, SCRIPT) as service:
        assert call(f"{service.url}/inference", 1) == ["a", "b"]
    with Sandbox() as sandbox:
        sandbox.run(sys.executable, "-c", TEST, env={"PYTHONPATH": tmp_path})
        sandbox.run(sys.executable, tmp_path / "server.py", "--dry-run")
        spec = json.loads(sandbox.run(sys.executable, "-m", "mosec.inspect", "server.py", cwd=tmp_path).stdout)["spec"]
        assert spec["stages"][0]["model_files"] == [{"path": "a"}, {"path": "b/w"}]
        (tmp_path / "b/w").unlink()
        failed = sandbox.run(sys.executable, tmp_path / "server.py", "--dry-run", status=1)
        assert f"there is no file or directory {tmp_path}/b/w" in failed.stdout + failed.stderr


def test_a_script_that_reads_the_variable_too_early_gets_a_hint(tmp_path: Path) -> None:
    (tmp_path / "server.py").write_text("import os, mosec; os.environ['MOSEC_MODEL_DIR']")
    with Sandbox() as sandbox:
        failed = sandbox.run(sys.executable, "-m", "mosec.inspect", tmp_path / "server.py", status=1)
        local = sandbox.run(sys.executable, tmp_path / "server.py", status=1)
    assert "read it in `__init__`" in failed.stdout
    assert "read it in `__init__`" in local.stderr.splitlines()[-1]


def test_a_directory_that_is_given_as_a_repository_gets_a_hint(tmp_path: Path) -> None:
    (tmp_path / "a").mkdir()
    (tmp_path / "server.py").write_text(SCRIPT.replace('{"path": "a"}', '"a"'))
    with Sandbox() as sandbox:
        failed = sandbox.run(sys.executable, tmp_path / "server.py", "--dry-run", status=1)
    assert 'write {"path": "a"}' in (failed.stdout + failed.stderr).replace("\\", "")


@pytest.mark.parametrize("value", ["a/b", ["a/b"], {"repo": "a/b"}, ({"repo": "a/b", "revision": None},)])
def test_short_forms(value: Any) -> None:
    assert Runtime(Worker, model_files=value).model_files == [{"repo": "a/b"}]


@pytest.mark.parametrize(
    ("value", "error"),
    [
        (7, "repo in model_files must be a string but you give 7"),
        ({"path": "a", "url": "s3://b"}, "only one"),
        ({"revision": "v1"}, "must have the key 'repo'"),
        ({"repo": "a", "allow_patterns": "b"}, "'include', 'exclude'. but you give 'allow_patterns'"),
        ({"repo": "a", "include": ["b", 7]}, "include in model_files must be a string but you give 7"),
    ],
)
def test_wrong_types(value: Any, error: str) -> None:
    with pytest.raises(AssertionError, match=error):
        Runtime(Worker, model_files=value)
