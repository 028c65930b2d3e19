"""Runs the main module of a program again: a script, a directory, a zip archive or a module."""

import ast
import importlib.util
import os
import pkgutil
import re
import sys
import zipimport
from dataclasses import dataclass
from importlib.machinery import ModuleSpec
from types import CodeType, ModuleType


@dataclass(frozen=True)
class MainModule:
    code: CodeType
    file: str
    #: Set if the program runs as with `python -m`.
    spec: ModuleSpec | None = None

    @classmethod
    def of_script(cls, path: str) -> "MainModule":
        """`path`: a source file, a compiled file, or `__main__.py` in a zip archive."""
        path = os.path.abspath(path)
        if os.path.isfile(archive := os.path.dirname(path)):
            return cls(zipimport.zipimporter(archive).get_code("__main__"), path)
        with open(path, "rb") as file:
            if (code := pkgutil.read_code(file)) is None:
                file.seek(0)
                code = compile(file.read(), path, "exec", dont_inherit=True)
        return cls(code, path)

    @classmethod
    def of_module(cls, name: str) -> "MainModule":
        """Imports the packages that contain the module."""
        spec = importlib.util.find_spec(name)
        if spec is None:
            raise ModuleNotFoundError(f"No module named {name!r}", name=name)
        return cls(spec.loader.get_code(name), spec.origin or name, spec)  # type: ignore[union-attr]

    def only_starts_program(self) -> bool:
        """Returns whether this is an entry point without `if __name__ == "__main__"`, as `zipapp` writes them."""
        is_entry_point = self.spec is not None or os.path.basename(self.file) == "__main__.py"
        return is_entry_point and "__main__" not in self.code.co_consts

    def run(self, name: str) -> None:
        """Runs the code as module `name`, which also replaces `__main__`.

        `runpy` would use a temporary module, so that `__main__` would miss later changes of global variables.
        """
        module = ModuleType(name)
        module.__file__ = self.file
        if sys.version_info < (3, 14):
            module.__annotations__ = {}  # `__main__` has it, and some versions rely on that inside `match`
        if self.spec is not None:
            module.__spec__, module.__loader__, module.__package__ = self.spec, self.spec.loader, self.spec.parent
            sys.argv[0] = self.file
        sys.modules["__main__"] = sys.modules[name] = module
        exec(self.code, module.__dict__)


def stand_in_for_script(module: str) -> None:
    """Makes `__main__` show the names of a module, if the process runs no script.

    A pickle that this file has written as a script refers to its classes as `__main__.Name`.
    """

    def find(name: str) -> object:
        names = getattr(sys.modules.get(module), "__dict__", {})
        if name.startswith("__") or name not in names:
            raise AttributeError(f"module '__main__' has no attribute {name!r}")
        return names[name]

    main = ModuleType("__main__")
    special = {name: value for name, value in vars(sys.modules["__main__"]).items() if name.startswith("__")}
    vars(main).update(special, __getattr__=find)
    sys.modules["__main__"] = sys.modules["__mp_main__"] = main


def package_root(script: str, directory: str) -> str | None:
    """Returns the directory from which a script with relative imports can run with `python -m`. `None` for others.

    The result is outside of `directory` only if the imports require this.
    """
    level = _import_level(script)
    if level == 0:
        return None
    root = os.path.abspath(os.path.join(os.path.dirname(script), *[os.pardir] * level))
    while root not in (directory, os.sep) and os.path.isfile(os.path.join(root, "__init__.py")):
        root = os.path.dirname(root)
    return root


def _import_level(script: str) -> int:
    """Returns the highest number of dots in the imports that a script always runs, if they need a package."""
    with open(script, "rb") as file:
        text = file.read()
    if re.search(rb"__package__\s*=[^=]", text):  # the script sets its package itself
        return 0
    statements = ast.parse(text, os.path.abspath(script)).body
    for block in [
        node for node in statements if isinstance(node, ast.If) and "== '__main__'" in ast.unparse(node.test)
    ]:
        statements += block.body
    return max((node.level for node in statements if isinstance(node, ast.ImportFrom)), default=0)
