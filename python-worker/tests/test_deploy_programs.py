"""Tests `mosectl deploy` with scripts that belong to a package, change their directory or are links."""

from pathlib import Path
from typing import Any

import pytest
from kit import Cluster, call
from test_deploy import cluster  # noqa: F401 a fixture

pytestmark = pytest.mark.slow

SERVICE = """
import multiprocessing, os
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path
from mosec import Server, Worker
{top}

def result():
    return {result}

class Model(Worker):
    def forward(self, data):
        with ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as executor:
            return executor.submit(result).result()

if __name__ == "__main__":
    {main}
    server = Server()
    server.append_worker(Model)
    server.run()
"""


def write(directory: Path, files: dict[str, str]) -> None:
    for name, text in files.items():
        (directory / name).parent.mkdir(parents=True, exist_ok=True)
        (directory / name).write_text(text)


def deploy(running: Cluster, name: str, *arguments: str | Path) -> tuple[Any, str]:
    """Returns the result of a request, and the messages of `mosectl deploy`."""
    done = running.run_mosectl("deploy", "--name", name, "--route", f"/{name}", *arguments, "--", "--timeout", "60s")
    return call(f"{running.url}/{name}", 1), done.stderr


def test_script_with_relative_imports_runs_as_a_module(cluster: Cluster, tmp_path: Path) -> None:  # noqa: F811
    service = SERVICE.format(top="from ..types import NAME", result="[NAME, __package__]", main="")
    files = {"__init__.py": "", "types.py": "NAME = 'shop'", "api/__init__.py": "", "api/serve.py": service}
    write(tmp_path / "src/shop", files)
    script = tmp_path / "src/shop/api/serve.py"
    assert f"add --source {tmp_path / 'src'}" in cluster.run_mosectl("deploy", script, status=1).stderr
    result, _ = deploy(cluster, "package", script, "--source", tmp_path)
    assert result == ["shop", "shop.api"]


def test_workers_follow_the_script_into_an_uploaded_directory(cluster: Cluster, tmp_path: Path) -> None:  # noqa: F811
    top = "try:\n    from . import helper\nexcept ImportError:\n    import helper"
    service = SERVICE.format(top=top, result="[Path('weights').read_text(), __file__]", main="os.chdir('models')")
    write(tmp_path, {"real.py": service, "helper.py": "", "models/weights": "7"})
    (tmp_path / "link.py").symlink_to("real.py")
    (weights, file), messages = deploy(cluster, "inside", tmp_path / "link.py")
    assert weights == "7" and not Path(file).is_relative_to(tmp_path)
    assert "warning" not in messages


def test_directory_outside_of_the_service_is_not_uploaded(cluster: Cluster, tmp_path: Path) -> None:  # noqa: F811
    main = "os.chdir('../scratch')"
    write(tmp_path, {"app/server.py": SERVICE.format(top="", result="__file__", main=main), "scratch/notes": ""})
    file, messages = deploy(cluster, "outside", tmp_path / "app/server.py")
    assert not Path(file).is_relative_to(tmp_path)
    assert f"packed {tmp_path / 'app'} " in messages
    assert f"warning: the script changed to the directory {tmp_path / 'scratch'}, which is not uploaded" in messages
