"""Describes the Python API, from signatures, docstrings and the comments `#:` of attributes.

Signatures come from the source, because each version of Python prints annotations differently.
"""

import ast
import inspect
import re
import sys
from collections.abc import Iterator
from typing import Any

import mosec
import mosec.context
import mosec.errors
import mosec.mixin
import mosec.testing
import mosec.workers

Function = ast.FunctionDef | ast.AsyncFunctionDef
# A sentence that begins with the names of parameters and a colon.
_PARAMETER = re.compile(r"(?:^|(?<=\.) )(?=`\w+`(?:, `\w+`)*(?: \([^)]*\))?: )")
# Users get objects of these classes, but do not create them.
_RECEIVED = ("mosec.Context", "mosec.Handle", "mosec.context.Query", "mosec.testing.")


def render() -> str:
    errors = [name for name in mosec.__all__ if name.endswith("Error")]
    names = dict.fromkeys(["Server", "Worker", "Context", *(name for name in mosec.__all__ if name not in errors)])
    testing = [name for name, item in vars(mosec.testing).items() if getattr(item, "__module__", "") == "mosec.testing"]
    blocks = [*_describe(mosec, list(names), "##"), *_describe(mosec.context, ["Query"], "##")]
    blocks += ["## Errors", *_paragraphs(mosec.errors.__doc__), *_describe(mosec, errors, "###")]
    blocks += _describe(mosec.errors, ["MosecError", "MosecTimeoutError"], "###")
    blocks += ["## Mixins", *_paragraphs(mosec.mixin.__doc__), *_describe(mosec.mixin, mosec.mixin.__all__, "###")]
    blocks += ["## Built-in workers", *_describe(mosec.workers, mosec.workers.__all__, "###")]
    blocks += ["## Testing", *_describe(mosec.testing, [name for name in testing if name[0] != "_"], "###")]
    return "\n\n".join(filter(None, blocks))


def _describe(module: Any, names: list[str], heading: str) -> Iterator[str]:
    for name in names:
        item, path = getattr(module, name), f"{module.__name__}.{name}"
        home = sys.modules[item.__module__]
        source = inspect.getsource(home)
        node = next(node for node in ast.parse(source).body if getattr(node, "name", "") == item.__name__)
        assert isinstance(node, ast.ClassDef | Function)
        yield f"{heading} {name}"
        if isinstance(node, ast.ClassDef):
            yield from _class(path, node, source.splitlines(), vars(home), heading)
        else:
            yield from _function(path, node, vars(home))


def _class(path: str, node: ast.ClassDef, lines: list[str], scope: dict[str, Any], heading: str) -> Iterator[str]:
    bases = [name for name in map(ast.unparse, node.bases) if name != "ABC" and name[0] != "_"]
    methods = [child for child in node.body if isinstance(child, Function)]
    is_created = path.endswith(".TestClient") or not (path.startswith(_RECEIVED) or path.endswith(("Mixin", "Request")))
    yield f"`class {path}({', '.join(bases)})`".replace("()", "")
    yield from _paragraphs(ast.get_docstring(node))
    for method in methods:
        if method.name == "__init__" and is_created:
            yield from _function(node.name, method, scope)
    if is_created and any(ast.unparse(each).startswith("dataclass") for each in node.decorator_list):
        fields = [_field(child, scope) for child in node.body if isinstance(child, ast.AnnAssign)]
        yield _signature(node.name, ["*" if field == "_: KW_ONLY" else field for field in fields], "")
    attributes = "\n".join(_attributes(node, lines, scope))
    if attributes and node.name != "Runtime":  # Its attributes are its parameters.
        yield from ("Attributes:", attributes)
    for method in methods:
        is_public = method.name == "__call__" or method.name[0] != "_"
        # Elsewhere, methods without a docstring override those of `Worker`.
        is_described = ast.get_docstring(method) or path.startswith("mosec.testing.")
        if is_public and is_described and not _is_property(method):
            yield f"{heading}# `{node.name}.{method.name}`"
            yield from _function(method.name, method, scope)


def _is_property(method: Function) -> bool:
    return any(ast.unparse(each).endswith("property") for each in method.decorator_list)


def _attributes(owner: ast.ClassDef, lines: list[str], scope: dict[str, Any]) -> Iterator[str]:
    for node in ast.walk(owner):
        if isinstance(node, Function) and _is_property(node) and node.returns and node.name[0] != "_":
            name, text = f"{node.name}: {ast.unparse(node.returns)}", ast.get_docstring(node) or ""
            yield f"- `{name}`: {' '.join(text.split())}".removesuffix(": ")
        elif isinstance(node, ast.Assign | ast.AnnAssign):
            text, above = "", lines[: node.lineno - 1]
            while above[-1].lstrip().startswith("#:"):
                text = above.pop().partition("#:")[2] + text
            name = _field(node, scope) if node in owner.body else ast.unparse(node).partition(" = ")[0]
            is_attribute = node in owner.body or name.startswith("self.")
            if is_attribute and (name := name.removeprefix("self."))[0] != "_" and (text or node in owner.body):
                yield f"- `{name}`:{text}".removesuffix(":")


def _field(node: ast.Assign | ast.AnnAssign, scope: dict[str, Any]) -> str:
    if isinstance(node, ast.Assign):
        return _declaration(ast.unparse(node.targets[0]), None, node.value, scope)
    return _declaration(ast.unparse(node.target), node.annotation, node.value, scope)


def _declaration(name: str, annotation: ast.expr | None, default: ast.expr | None, scope: dict[str, Any]) -> str:
    text = f"{name}: " + ast.unparse(annotation).strip("'") if annotation else name
    value = ast.unparse(default) if default else ""
    if value.endswith("NOT_SET") or value.startswith(("_", "field(")):
        value = "..."
    elif isinstance(default, ast.Name | ast.Attribute) and type(constant := eval(value, scope)) in (str, int, float):
        value = repr(constant)
    return f"{text} = {value}" if value else text


def _function(name: str, node: Function, scope: dict[str, Any]) -> Iterator[str]:
    given = node.args
    positional = given.posonlyargs + given.args
    defaults = dict(zip(reversed(positional), reversed(given.defaults), strict=False))
    defaults |= {each: value for each, value in zip(given.kwonlyargs, given.kw_defaults, strict=True) if value}

    def declare(each: ast.arg, stars: str = "") -> str:
        return _declaration(stars + each.arg, each.annotation, defaults.get(each), scope)

    parameters = [declare(each) for each in positional if each.arg not in ("self", "cls")]
    parameters += [declare(given.vararg, "*")] if given.vararg else ["*"] if given.kwonlyargs else []
    parameters += [*map(declare, given.kwonlyargs), *([declare(given.kwarg, "**")] if given.kwarg else [])]
    result = f" -> {ast.unparse(node.returns)}" if node.returns and node.name != "__init__" else ""
    yield _signature(f"async {name}" if isinstance(node, ast.AsyncFunctionDef) else name, parameters, result)
    yield from _paragraphs(ast.get_docstring(node))


def _signature(name: str, parameters: list[str], result: str) -> str:
    text = ", ".join(parameters)
    if len(name + text + result) > 90:
        text = "\n" + "".join(f"    {each},\n" for each in parameters)
    return f"```python\n{name}({text}){result}\n```"


def _paragraphs(docstring: str | None) -> Iterator[str]:
    """Yields the paragraphs. Descriptions of parameters become lists."""
    for paragraph in inspect.cleandoc(docstring or "").split("\n\n"):
        if paragraph.startswith(("- ", "  ")):
            yield paragraph
        else:
            text, *parameters = _PARAMETER.split(" ".join(paragraph.split()))
            yield from (text, "\n".join(f"- {each}" for each in parameters))
