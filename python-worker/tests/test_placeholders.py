"""Tests how code is read without its packages."""

import json
from pathlib import Path
from typing import Any

import pytest
from test_inspect import inspect

SERVICE = """
import dataclasses, os, typing
from mosec import Server, Worker
import absent
{top}

class Model(Worker):
    def forward(self, data):
        return data

if __name__ == "__main__":
    server = Server()
    {main}
    server.run()
"""

USUAL_CODE = """
import absent.nn.functional as F
from absent import nn
from other.typing import Array
try:
    import faster_json as json
except ImportError:
    import json

DEVICE = absent.device("cuda" if absent.cuda.is_available() else "cpu")
if absent.__version__ >= "2":
    import only_with_new_versions
absent._dynamo.config.limit = 2 * absent.pi
with absent.no_grad():
    TABLE = absent.zeros(3)[0] / 255

class Net(nn.Module, frozen=True):
    def __init__(self):
        raise AssertionError("the model must not be loaded")

NET = Net().to(DEVICE)

@absent.register
@dataclasses.dataclass
class Request:
    image: Array[absent.uint8] | None
    mask: typing.Optional[absent.Tensor]

class Parts(absent.Mixin, Worker):
    @absent.inference_mode()
    async def forward(self, data: Request) -> typing.AsyncIterator[Net]:
        yield data
"""


def read(directory: Path, python_path: str, top: str, main: str) -> tuple[int, Any, str]:
    (directory / "server.py").write_text(SERVICE.format(top=top, main=main))
    return inspect(directory, python_path, "--placeholders", "server.py")


def test_usual_code_is_read_without_its_packages(tmp_path: Path, python_path: str) -> None:
    main = "server.append_worker(Parts, num=json.loads('2'), max_concurrency=4)"
    status, result, errors = read(tmp_path, python_path, USUAL_CODE, main)
    assert status == 0, result
    (stage,) = result["spec"]["stages"]
    assert (stage["replicas"], stage["max_concurrency"], stage["mime"]) == (2, 4, "text/event-stream")
    assert "not installed here: absent, other, only_with_new_versions;" in errors


@pytest.mark.parametrize(
    ("top", "main", "message"),
    [
        ("N = 4 if absent.count() > 1 else 1", "server.append_worker(Model, num=N)", "absent.count() at "),
        ("N = 4 if absent.kind == 'gpu' else 1", "server.append_worker(Model, num=N)", "depends on a condition"),
        ("", "server.append_worker(Model, num=absent.count())", "worker number must be integer"),
        ("", "server.append_worker(Model, env=[{'A': f'{absent.path}'}])", "uses the value of absent.path"),
        ("", "[server.append_worker(Model) for _ in absent.gpus]", "items of <missing package: absent.gpus>"),
        ("", "server.append_worker(absent.wrap(Model))", "must be inherited from mosec.Worker"),
        ("", "server.append_worker(Model); absent.add_routes(server)", "gets the server"),
        ("class Settings(absent.Base): n = 1", "server.append_worker(Model, num=Settings().n)", "must be integer"),
        ("@absent.option(default=4)\ndef n(n=1): return n", "server.append_worker(Model, num=n())", "must be integer"),
        ("import dotenv.absent", "", "No module named 'dotenv"),
        ("import json.absent", "", "No module named 'json.absent'"),
        ("os._exit(3)", "", "ended its process with status 3"),
    ],
)
def test_settings_are_never_guessed(tmp_path: Path, python_path: str, top: str, main: str, message: str) -> None:
    status, result, _ = read(tmp_path, python_path, top, main)
    assert status == 1 and message in result["error"]["message"], result
    assert "can be read without absent," in result["error"]["expected"]


def test_mixins_are_read_without_their_packages(tmp_path: Path, python_path: str) -> None:
    top = """
import sys
sys.path[:] = [path for path in sys.path if "site-packages" not in path]
from mosec.mixin import RedisShmIPCMixin, TypedMsgPackMixin
import msgspec

class Request(msgspec.Struct, kw_only=True):
    text: str = msgspec.field(default="")

class Typed(TypedMsgPackMixin, RedisShmIPCMixin):
    def forward(self, data: Request) -> int: ...
"""
    status, result, errors = read(tmp_path, python_path, top, "server.append_worker(Typed)")
    assert status == 0, result
    assert result["spec"]["stages"][0]["mime"] == "application/msgpack"
    assert "/inference" in json.loads(result["spec"]["openapi"])["paths"]
    assert "not installed here: absent, msgspec, redis;" in errors
    assert "install msgspec here to get types in the OpenAPI document" in errors


def test_code_with_all_its_packages_runs_once_and_gets_no_check(tmp_path: Path, python_path: str) -> None:
    (tmp_path / "absent.py").write_text("print('imported')")
    status, result, errors = read(tmp_path, python_path, "", "server.append_worker(Model)")
    assert (status, result["spec"]["stages"][0]["env"], errors) == (0, [], "imported\n")


@pytest.mark.parametrize(
    "message", ["dlopen(a.so, 0x0002): Library not loaded: @rpath/b.dylib", "dlopen(b, 6): tried: 'b' (no such file)"]
)
def test_a_package_may_lack_its_library_on_macos(tmp_path: Path, python_path: str, message: str) -> None:
    (packages := tmp_path / "site-packages").mkdir()
    (packages / "absent.py").write_text(f"raise OSError({message!r})")
    status, _, errors = read(tmp_path, f"{python_path}:{packages}", "", "server.append_worker(Model)")
    assert status == 0 and "not installed here: absent;" in errors


def test_a_script_from_macos_keeps_its_start_method_but_not_its_library(tmp_path: Path, python_path: str) -> None:
    top = """
import multiprocessing, sysconfig
multiprocessing.get_all_start_methods = lambda: ["spawn", "fork", "forkserver"]
multiprocessing.set_start_method("spawn")
sysconfig.get_path = lambda name: "/opt/homebrew/opt/python/lib"
"""
    (tmp_path / "absent.py").touch()
    _, result, _ = read(tmp_path, python_path, top, "server.append_worker(Model)")
    assert result["spec"]["stages"][0]["env"] == [{"MOSEC_INTERNAL_LAUNCH": '{"start_method": "spawn"}'}]
