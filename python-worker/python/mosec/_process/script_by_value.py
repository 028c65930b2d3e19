"""Makes cloudpickle send the functions and classes of the user's script with their code, as it does for `__main__`.

In a worker, they belong to `__mp_main__`. cloudpickle would send only their names, which the processes of joblib cannot
resolve, because they do not run the script.
"""

import sys
from collections.abc import Sequence
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from types import ModuleType


def register() -> None:
    """Applies to each copy of cloudpickle when it is imported. Packages such as joblib contain their own."""
    sys.meta_path.insert(0, _Finder())
    for name, module in list(sys.modules.items()):
        if _is_cloudpickle(name):
            _register_script(module)


class _Finder:
    def find_spec(self, name: str, path: Sequence[str] | None, _target: ModuleType | None = None) -> ModuleSpec | None:
        spec = PathFinder.find_spec(name, path) if _is_cloudpickle(name) else None
        if spec is None or type(spec.loader) is not SourceFileLoader:
            return None
        spec.loader = _Loader(name, spec.loader.path)
        return spec


class _Loader(SourceFileLoader):
    def exec_module(self, module: ModuleType) -> None:
        super().exec_module(module)
        _register_script(module)


def _is_cloudpickle(name: str) -> bool:
    return name.rpartition(".")[2] == "cloudpickle"


def _register_script(cloudpickle: ModuleType) -> None:
    if hasattr(cloudpickle, "register_pickle_by_value"):  # since version 2.0
        cloudpickle.register_pickle_by_value(sys.modules["__mp_main__"])
