"""Tests the warnings about settings that only the main block of a script makes."""

import textwrap
from pathlib import Path
from types import ModuleType

import pytest
from kit import Service
from processes import run_python

from mosec._user_code import main_block

SCRIPT = """
import os, sys, types
from mosec import Server, Worker

NAME, CONFIG, settings, cache = "default", {{}}, types.SimpleNamespace(), None

def load():
    global cache
    cache = NAME
    return cache, os.environ, sys.argv

def prepare():
    Model.prepared = True

class Base(Worker):
    def forward(self, data):
        server = [CONFIG.get(key) for key in data], settings, load()
        return 1

class Model(Base):
    pass

class Unused(Base):
    pass

prepare()
{module}
if __name__ == "__main__":
{main}
    server = Server()
    server.append_worker(Model, env={{"PASSED": "yes"}})
    server.run()
"""


def write(directory: Path, main: str, module: str = "") -> Path:
    path = directory / "server.py"
    path.write_text(SCRIPT.format(main=textwrap.indent(main, "    "), module=module))
    return path


@pytest.mark.parametrize(
    ("main", "module", "lost"),
    [
        ("Model.name = 'a'", "", ["Model.name"]),
        ("if True:\n    Base.size += 1", "", ["Base.size"]),
        ("NAME, other = 'a', 'b'", "", ["NAME"]),
        ("CONFIG['size'] = settings.size = 1", "", ["CONFIG['size']", "settings.size"]),
        ("a()", "def a(): b()\ndef b():\n    global NAME\n    NAME = Model.name = 1", ["NAME", "Model.name"]),
        ("a(1)", "def a(CONFIG):\n    NAME = CONFIG['size'] = 1", []),
        ("prepare()", "Model.name = 'a'", []),
        ("Unused.name = cache = 1", "", []),
        ("os.environ['A'] = sys.argv[0] = 'b'", "", []),
        ("[NAME for NAME in 'ab']", "", []),
    ],
)
def test_lost_assignments_are_found(tmp_path: Path, main: str, module: str, lost: list[str]) -> None:
    script = ModuleType("script")
    script.__file__ = str(path := write(tmp_path, main, module))
    exec(path.read_text(), vars(script))
    warnings = main_block.lost_assignments(script, [script.Model])
    assert [warning.partition(": ")[2].partition(" is set")[0] for warning in warnings] == lost


def test_server_warns_of_an_assignment_but_not_of_a_variable(tmp_path: Path) -> None:
    with Service(tmp_path, write(tmp_path, "Model.name = os.environ['LOCAL'] = 'a'")) as service:
        assert "server.py:29: Model.name is set only in the main block" in service.output
        assert "LOCAL" not in service.output


def test_deployment_names_lost_variables_without_their_values(tmp_path: Path) -> None:
    (tmp_path / "library.py").write_text("import os\nos.environ['OF_LIBRARY'] = '1'")
    main = "import library, absent\nos.environ.update(TOKEN='hunter2', PASSED='yes', MOSEC_PORT='1')\nconfigure()"
    module = "os.environ['OF_MODULE'] = '1'\ndef configure(): os.environ.setdefault('MODEL', 'a')"
    done = run_python("-m", "mosec.inspect", "--placeholders", write(tmp_path, main, module), check=True)
    assert done.stderr.count("warning: the main block sets MODEL, TOKEN in os.environ") == 1
    assert "hunter2" not in done.stdout + done.stderr
