"""Runs the import statements with which `__init__` of a worker class begins.

Scripts import large libraries there, so that the server and `mosectl deploy` do not load them. Later imports stay in
the workers, because the statements before them may set variables that a library reads.
"""

import ast
import inspect
import linecache

from mosec.worker import Worker


def run(worker_class: type[Worker]) -> None:
    init, *inherited = [vars(base)["__init__"] for base in worker_class.__mro__ if "__init__" in vars(base)]
    if not inspect.isfunction(init):
        return
    file = init.__code__.co_filename
    for statement in _body(file, init.__code__.co_firstlineno):
        is_docstring = isinstance(statement, ast.Expr) and isinstance(statement.value, ast.Constant)
        is_empty_call = inherited == [object.__init__] and ast.unparse(statement) == "super().__init__()"
        if isinstance(statement, ast.Import | ast.ImportFrom):
            exec(compile(ast.Module([statement], []), file, "exec"), init.__globals__, {})
        elif not (is_docstring or is_empty_call):
            return


def _body(file: str, line: int) -> list[ast.stmt]:
    """Returns the statements of the function that begins in a line, or none if it has no source."""
    try:
        nodes = ast.walk(ast.parse("".join(linecache.getlines(file))))
    except SyntaxError:  # the file has changed
        return []
    return next((node.body for node in nodes if isinstance(node, ast.FunctionDef) and node.lineno == line), [])
