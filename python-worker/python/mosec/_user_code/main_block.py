"""Finds settings that a script makes under `if __name__ == "__main__":`, and that workers therefore do not get.

Workers run the script without this block. The warnings contain names but no values, because values may be secret.
"""

import ast
import dis
import inspect
import os
import sys
from collections.abc import Iterable, Iterator, Sequence
from types import CodeType, FrameType, FunctionType, ModuleType
from typing import Any

from mosec.worker import Worker

# Workers get `sys.path`, `sys.argv` and, on this machine, `os.environ`. `VariableTracker` covers clusters.
_PASSED_ON = (os, os.environ, sys, sys.path, sys.argv)
_FUNCTIONS = (ast.FunctionDef, ast.AsyncFunctionDef)


def lost_assignments(script: ModuleType, workers: Sequence[type[Worker]]) -> list[str]:
    """Returns a warning for each assignment to a worker class, or to a global variable that a worker reads."""
    path = getattr(script, "__file__", None)
    tree, namespace = _parse(path), vars(script)
    read, written = _used_globals(namespace, workers)
    warnings: dict[str, None] = {}
    for target in _main_targets(tree):
        owner = _resolve(target.value, namespace) if isinstance(target, ast.Attribute) else None
        root = _root(target)
        is_of_class = isinstance(owner, type) and any(owner in worker.__mro__ for worker in workers)
        is_passed_on = any(namespace.get(root) is value for value in _PASSED_ON)
        if is_of_class or (root in read - written and not is_passed_on):
            warnings[f"{path}:{target.lineno}: {ast.unparse(target)}"] = None
    return [
        f"{place} is set only in the main block, which workers do not run: pass the value with "
        "`append_worker(..., args={...})` to `__init__`"
        for place in warnings
    ]


class VariableTracker:
    """Records the environment variables that the main block of a script sets. Lasts until the process ends."""

    def __init__(self, path: str) -> None:
        self._path = os.path.abspath(path)
        blocks = [node.body for node in _parse(path).body if isinstance(node, ast.If) and _is_main_test(node.test)]
        self._lines = {line for body in blocks for line in range(body[0].lineno, (body[-1].end_lineno or 0) + 1)}
        self._names: set[str] = set()
        sys.addaudithook(self._on_event)

    def warnings(self, spec: dict[str, Any]) -> list[str]:
        """Returns a warning if a process on a cluster would lack one of the variables."""
        processes = [env | stage.get("secrets", {}) for stage in spec["stages"] for env in stage["env"] or [{}]]
        names = [name for name in sorted(self._names) if name in os.environ and not name.startswith("MOSEC_")]
        lost = [name for name in names if any(name not in env for env in processes)]
        if not lost:
            return []
        return [
            f"the main block sets {', '.join(lost)} in os.environ, but workers on a cluster do not run it: pass "
            "settings with `append_worker(..., args={...})` or `env={...}`. For a secret, use "
            '`env={"NAME": mosec.Secret("name")}`'
        ]

    def _on_event(self, event: str, arguments: tuple[Any, ...]) -> None:
        if event != "os.putenv":
            return
        frame: FrameType | None = sys._getframe()
        # The innermost module decides, because workers also import the libraries that set variables for themselves.
        while frame is not None and frame.f_code.co_name != "<module>":
            frame = frame.f_back
        if frame is not None and frame.f_code.co_filename == self._path and frame.f_lineno in self._lines:
            self._names.add(os.fsdecode(arguments[0]))


def _parse(path: str | None) -> ast.Module:
    """Returns the syntax tree of a script, or an empty one if it has no readable source."""
    try:
        with open(path or "", "rb") as file:
            return ast.parse(file.read())
    except (OSError, SyntaxError, ValueError, RecursionError):
        return ast.Module([], [])


def _is_main_test(test: ast.expr) -> bool:
    """Returns whether a condition can only be true in the main process."""
    if isinstance(test, ast.BoolOp) and isinstance(test.op, ast.And):
        return any(map(_is_main_test, test.values))
    return ast.unparse(test) in ("__name__ == '__main__'", "'__main__' == __name__")


def _main_targets(tree: ast.Module) -> Iterator[ast.Name | ast.Attribute | ast.Subscript]:
    """Yields the targets of assignments to global state, in the main block and in functions that only it uses."""
    blocks = [node for node in tree.body if isinstance(node, ast.If) and _is_main_test(node.test)]
    functions = {node.name: node for node in tree.body if isinstance(node, _FUNCTIONS)}
    others = [node for node in tree.body if node not in blocks and not isinstance(node, _FUNCTIONS)]
    main = [statement for block in blocks for statement in block.body]
    shared = _reachable([*others, *(statement for block in blocks for statement in block.orelse)], functions)
    for statement in main:
        yield from _targets(statement)
    for name in sorted(_reachable(main, functions) - shared):
        nodes = list(ast.walk(functions[name]))
        local = {node.id for node in nodes if isinstance(node, ast.Name) and isinstance(node.ctx, ast.Store)}
        local |= {node.arg for node in nodes if isinstance(node, ast.arg)}
        local -= {each for node in nodes if isinstance(node, ast.Global) for each in node.names}
        for statement in functions[name].body:
            yield from (target for target in _targets(statement) if _root(target) not in local)


def _reachable(code: Iterable[ast.AST], functions: dict[str, Any]) -> set[str]:
    """Returns the names of the functions that the code uses, also through other functions."""
    found, pending = set(), list(code)
    while pending:
        for node in ast.walk(pending.pop()):
            if isinstance(node, ast.Name) and node.id in functions and node.id not in found:
                found.add(node.id)
                pending.append(functions[node.id])
    return found


def _targets(node: ast.AST) -> Iterator[ast.Name | ast.Attribute | ast.Subscript]:
    """Yields the targets of assignments, except in nested scopes."""
    if isinstance(node, ast.Name | ast.Attribute | ast.Subscript) and isinstance(node.ctx, ast.Store):
        yield node
    elif not isinstance(node, (*_FUNCTIONS, ast.ClassDef, ast.Lambda, ast.comprehension)):
        for child in ast.iter_child_nodes(node):
            yield from _targets(child)


def _root(node: ast.expr) -> str:
    """Returns `a` for an expression such as `a.b[0]`."""
    while isinstance(node, ast.Attribute | ast.Subscript):
        node = node.value
    return node.id if isinstance(node, ast.Name) else ""


def _resolve(node: ast.expr, namespace: dict[str, Any]) -> Any:
    """Returns the value of an expression such as `models.Model`, without running code."""
    if isinstance(node, ast.Attribute):
        return inspect.getattr_static(_resolve(node.value, namespace), node.attr, None)
    return namespace.get(node.id) if isinstance(node, ast.Name) else None


def _used_globals(namespace: dict[str, Any], workers: Sequence[type[Worker]]) -> tuple[set[str], set[str]]:
    """Returns the global variables of the script that the workers' methods and their helpers read, and write."""

    def own_code(values: Iterable[Any]) -> list[CodeType]:
        functions = [value for value in values if type(value) is FunctionType]
        return [function.__code__ for function in functions if function.__globals__ is namespace]

    read: set[str] = set()
    written: set[str] = set()
    pending = own_code(value for worker in workers for base in worker.__mro__ for value in vars(base).values())
    while pending:
        code = pending.pop()
        pending += [constant for constant in code.co_consts if isinstance(constant, CodeType)]
        for instruction in dis.get_instructions(code):
            if instruction.opname == "STORE_GLOBAL":
                written.add(instruction.argval)
            elif instruction.opname == "LOAD_GLOBAL" and instruction.argval not in read:
                read.add(instruction.argval)
                pending += own_code([namespace.get(instruction.argval)])
    return read, written
