"""Tests which modules the package shows, and the direction of its imports."""

import ast
import graphlib
import pkgutil
from collections.abc import Iterator
from pathlib import Path

import pytest
from kit import Sandbox

import mosec

ROOT = Path(mosec.__file__).parent


def test_only_these_modules_and_names_are_public() -> None:
    """A release must keep all of them (ADR 28). Put new modules into a package that begins with `_`."""
    modules = [module.name for module in pkgutil.iter_modules([str(ROOT)]) if not module.name.startswith("_")]
    assert " ".join(modules) == (
        "args commands context coordinator env errors inspect log mixin protocol response runner runtime server "
        "testing upload worker workers"
    )
    assert " ".join(mosec.__all__) == (
        "CallError ClientError Context DecodingError Done EncodingError FileResponse HTTPError Handle Response "
        "Runtime SSEWorker Secret Server ServerError StepWorker Upload ValidationError WebSocketWorker Worker "
        "batch_key get_logger keep_task"
    )


def test_commands_start_with_and_without_the_package() -> None:
    with Sandbox(env={"PYTHONPROFILEIMPORTTIME": 1}) as sandbox:
        command = sandbox.run("mosectl", "--version")
        function = sandbox.run("python", "-c", "from mosec.commands import mosectl; mosectl()", "--version")
    assert command.stdout == function.stdout and command.stdout.startswith("mosectl ")
    assert "mosec.server" in function.stderr and "mosec.server" not in command.stderr


def imported_names(node: ast.AST) -> Iterator[str]:
    """Yields the full names of all imports, also in functions, except those for type checkers."""
    if isinstance(node, ast.Import | ast.ImportFrom):
        assert not getattr(node, "level", 0), "use absolute imports"
        prefix = f"{node.module}." if isinstance(node, ast.ImportFrom) else ""
        yield from (prefix + alias.name for alias in node.names)
    elif not (isinstance(node, ast.If) and ast.unparse(node.test) == "TYPE_CHECKING"):
        for child in ast.iter_child_nodes(node):
            yield from imported_names(child)


@pytest.mark.parametrize("depth", [1, 2], ids=["packages", "files"])
def test_imports_have_no_cycle(depth: int) -> None:
    graph = graphlib.TopologicalSorter()
    for path in ROOT.rglob("*.py"):
        own = path.relative_to(ROOT).with_suffix("").parts[:depth]
        for name in imported_names(ast.parse(path.read_text())):
            package, *parts = name.split(".")
            if package != "mosec":
                continue
            if parts and (ROOT / parts[0]).is_dir():
                other = tuple(parts[:depth])
            else:
                other = (parts[0] if parts and any(ROOT.glob(f"{parts[0]}.py*")) else "__init__",)
            if other != own:
                graph.add(own, other)
    graph.prepare()  # the error lists the cycle
