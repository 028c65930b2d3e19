"""Each name without a leading underscore in the source of a release still exists, and takes as many arguments."""

import ast
import importlib
import inspect
import re

from builder import git, resolve

NOT_OURS = re.compile(r"import |from (?!mosec)|if TYPE_CHECKING|if __name__")
FIELD = re.compile(r"self\.(\w+)(?:: .+)? = ")


def lost_names(owner, nodes):
    """Yields the names that `nodes` define or import from the package, and that the module or class `owner` lacks."""
    for node in nodes:
        match node:
            case ast.FunctionDef(name) | ast.AsyncFunctionDef(name) | ast.ClassDef(name) | ast.Name(name, ast.Store()):
                pass
            case ast.alias():
                name = node.asname or node.name
            case _:
                if not isinstance(node, ast.comprehension) and not NOT_OURS.match(ast.unparse(node)):
                    yield from lost_names(owner, ast.iter_child_nodes(node))
                continue
        if name.startswith("_"):
            continue
        if not has_name(owner, name):
            yield name
        elif isinstance(node, ast.ClassDef):
            fields = [ast.Name(field, ast.Store()) for field in FIELD.findall(ast.unparse(node))]
            yield from (f"{name}.{member}" for member in lost_names(getattr(owner, name), node.body + fields))
        elif isinstance(node, ast.FunctionDef) and inspect.isfunction(function := getattr(owner, name)):
            signature = inspect.signature(function)
            bind = signature.bind_partial if node.args.vararg else signature.bind
            try:
                for optional in (0, len(node.args.defaults)):
                    bind(*(node.args.posonlyargs + node.args.args)[optional:])
            except TypeError as error:
                yield f"{name}: {error}"


def has_name(owner, name):
    if hasattr(owner, name) or name in getattr(owner, "__dataclass_fields__", ()):
        return True
    return inspect.isclass(owner) and name in FIELD.findall(inspect.getsource(owner))


def test_names_in_the_source_of_a_release_still_exist(release):
    tree = f"{resolve(str(release))}:python-worker/python"
    lost = {}
    for path in git("ls-tree", "-r", "--name-only", tree).splitlines():
        name = path.removesuffix(".py").removesuffix("/__init__").replace("/", ".")
        if path.endswith(".py") and "._" not in name:
            lost[name] = list(lost_names(importlib.import_module(name), ast.parse(git("show", f"{tree}/{path}")).body))
    assert "mosec.worker" in lost
    missing = [f"{module}.{name}" for module, names in lost.items() for name in names]
    assert not missing, f"add these {len(missing)} names to mosec/_old_names.py: {missing}"
