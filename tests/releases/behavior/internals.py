"""Finds the tests of internals in a file. All other tests are black-box tests.

A test is internal if it uses a module or attribute whose name begins with an underscore, the files of the package,
or `fake_channel`, which replaces the native module.
Use through a fixture, helper or script text counts, also if a neighboring file defines it.
"""

import ast
import functools
import re
from collections.abc import Iterator
from pathlib import Path

PRIVATE_IMPORT = re.compile(r"\bmosec[\w.]*(\.| import (\w+, )*)_[a-zA-Z]|\bfake_channel\b")
PRIVATE_NAME = re.compile(r"_[a-zA-Z]\w*")
# Attributes of these objects do not belong to the package. An example is `os._exit`.
OTHER_OWNERS = ("self", "cls", "os", "sys")


def has_only_internal_tests(path: Path) -> bool:
    tests = set(re.findall(r"^(?:async def|def|class) ([Tt]est\w*)", path.read_text(), re.MULTILINE))
    return bool(tests) and tests <= internal_names(path)


def private_imports(path: Path) -> Iterator[tuple[str, str]]:
    """Yields the module and the name of each import from a private module of the package."""
    for statement in ast.parse(path.read_text()).body:
        if isinstance(statement, ast.ImportFrom) and statement.module and statement.module.startswith("mosec._"):
            yield from ((statement.module, alias.name) for alias in statement.names)


@functools.cache
def internal_names(path: Path) -> set[str]:
    """Returns the top-level names of a file that depend on internals."""
    internal: set[str] = set()
    uses: dict[str, set[str]] = {}
    for statement in ast.parse(path.read_text()).body:
        if isinstance(statement, ast.Import | ast.ImportFrom):
            internal.update(_internal_imports(statement, path))
            continue
        nodes = list(ast.walk(statement))
        variables = [node for node in nodes if isinstance(node, ast.Name)]
        fixtures = {node.arg for node in nodes if isinstance(node, ast.arg)}
        assigned = [node.id for node in variables if isinstance(node.ctx, ast.Store)]
        for name in [statement.name] if hasattr(statement, "name") else assigned:
            uses[name] = fixtures | {node.id for node in variables}
            if any(map(_is_private, nodes)):
                internal.add(name)
    while users := {name for name, used in uses.items() if used & internal} - internal:
        internal |= users
    return internal


def _internal_imports(statement: ast.Import | ast.ImportFrom, path: Path) -> Iterator[str]:
    module = getattr(statement, "module", None) or ""
    neighbor = path.with_name(f"{module}.py")
    inherited = internal_names(neighbor) if neighbor.exists() else set()
    for alias in statement.names:
        if alias.name in inherited or PRIVATE_IMPORT.search(f"{module}.{alias.name}"):
            yield alias.asname or alias.name


def _is_private(node: ast.AST) -> bool:
    match node:
        case ast.Attribute(ast.Name("mosec"), "__file__"):
            return True
        case ast.Attribute(owner, name) | ast.Call(ast.Attribute(attr="setattr"), [owner, ast.Constant(str(name)), *_]):
            return bool(PRIVATE_NAME.fullmatch(name)) and ast.unparse(owner) not in OTHER_OWNERS
        case ast.Constant(str(text)):
            return bool(PRIVATE_IMPORT.search(text))
        case ast.Import() | ast.ImportFrom():
            return bool(PRIVATE_IMPORT.search(ast.unparse(node)))
    return False
