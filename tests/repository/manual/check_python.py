"""Checks that Python code uses only names and arguments that the package has, and loads complete scripts."""

import ast
import difflib
import inspect
import pkgutil
from collections.abc import Iterator
from typing import Any

from kit import Sandbox

import mosec
import mosec.mixin
import mosec.testing

# Blocks use these names without an import or an assignment. A class also stands for its objects.
_USUAL_NAMES = {name: getattr(module, name) for module in (mosec, mosec.mixin) for name in module.__all__}
_USUAL_NAMES |= {"mosec": mosec, "TestClient": mosec.testing.TestClient}
_USUAL_NAMES |= {"server": mosec.Server, "ctx": mosec.Context, "chat": mosec.mixin.ChatRequest}
_OPTIONAL_METHODS = ["close", "cost", "preload", "split_request", "join_results"]


def check_python(text: str) -> str | None:
    """Returns the first mistake, if there is one."""
    try:
        tree = ast.parse(text)
        names = _USUAL_NAMES | dict(_imports(tree))
        _add_variables(tree, names)
        for node in ast.walk(tree):
            _resolve(node, names)
            if isinstance(node, ast.ClassDef):
                _check_class(node, names)
    except (SyntaxError, ImportError, AttributeError, TypeError) as error:
        return str(error)
    return _load(text) if is_script(text) else None


def is_script(text: str) -> bool:
    return ("from mosec import" in text or "import mosec" in text) and "Server(" in text and ".run()" in text


def _load(script: str) -> str | None:
    with Sandbox(inherit=False) as sandbox:
        project = sandbox.directory / "project"
        (project / "weights").mkdir(parents=True)
        for name, text in {"server.py": script, "requirements.txt": "", "weights/model": "0"}.items():
            (project / name).write_text(text)
        done = sandbox.run("mosectl", "manifest", "server.py", cwd=project, status=None)
    return done.stderr if done.returncode else None


def _imports(tree: ast.AST) -> Iterator[tuple[str, Any]]:
    """Yields the imported names. Those of other packages are `None`."""
    for node in ast.walk(tree):
        for alias in node.names if isinstance(node, ast.Import | ast.ImportFrom) else []:
            path = f"{node.module}.{alias.name}" if isinstance(node, ast.ImportFrom) else alias.name
            yield alias.asname or alias.name, pkgutil.resolve_name(path) if path.split(".")[0] == "mosec" else None


def _add_variables(tree: ast.AST, names: dict[str, Any]) -> None:
    for node in ast.walk(tree):
        match node:
            case ast.Assign([ast.Name(name)], value) | ast.withitem(value, ast.Name(name)):
                names[name] = _resolve(value, names)
            case ast.arg(name, annotation) if annotation:
                names[name] = _resolve(annotation, names)
            case ast.ClassDef(name):
                names[name] = None


def _resolve(node: ast.AST, names: dict[str, Any]) -> Any:
    """Returns the part of the package that an expression means, or `None`. Raises an error if it is used wrongly."""
    match node:
        case ast.Name(name):
            return names.get(name)
        case ast.Attribute(value, name) if owner := _resolve(value, names):
            if not hasattr(owner, name) and _is_field(owner, name):
                return None
            found = getattr(owner, name)
            if inspect.isclass(owner) and inspect.isfunction(found):
                return found.__get__(owner)
            return found if callable(found) or inspect.ismodule(found) else None
        case ast.Call(function) if target := _resolve(function, names):
            _check_arguments(target, node)
            return target if inspect.isclass(target) else None
    return None


def _is_field(owner: Any, name: str) -> bool:
    return name in inspect.get_annotations(owner) or f"self.{name} = " in inspect.getsource(owner)


def _check_arguments(target: Any, call: ast.Call) -> None:
    try:
        signature = inspect.signature(target)
    except ValueError:  # an exception without its own `__init__`
        return
    keywords = {each.arg: each.value for each in call.keywords if each.arg}
    is_whole = len(keywords) == len(call.keywords) and "..." not in ast.unparse(call)
    positional = [each for each in call.args if ast.unparse(each) != "..."]
    (signature.bind if is_whole else signature.bind_partial)(*positional, **keywords)


def _check_class(node: ast.ClassDef, names: dict[str, Any]) -> None:
    """Finds unknown base classes, and members whose names are almost those that the server looks for."""
    for base in node.bases:
        if isinstance(base, ast.Name) and base.id.endswith(("Worker", "Mixin")) and base.id not in names:
            raise AttributeError(f"there is no class {base.id}")
    bases = [found for base in node.bases if (found := _resolve(base, names))]
    known = [name for base in bases for name in [*dir(base), *_OPTIONAL_METHODS]]
    for member in node.body:
        name = ast.unparse(member.targets[0]) if isinstance(member, ast.Assign) else getattr(member, "name", "")
        if name not in known and (similar := difflib.get_close_matches(name, known, cutoff=0.8)):
            raise AttributeError(f"{node.name} has {name} instead of {similar[0]}")
