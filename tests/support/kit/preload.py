"""Turns `preload` on or off in scripts without changing them. This file becomes their `sitecustomize`."""

import os
import sys
from importlib.machinery import ModuleSpec, PathFinder
from pathlib import Path
from typing import Any


def with_preload(directory: Path, is_on: bool = True) -> dict[str, str]:
    """Returns variables for the script. Each worker that is a fork creates the file `fork-PID` in `directory`."""
    (directory / "sitecustomize.py").write_text(
        f"{Path(__file__).read_text()}\nsys.meta_path.insert(0, _Patch({is_on}))"
    )
    return {"PYTHONPATH": str(directory)}


class _Patch:
    def __init__(self, is_on: bool) -> None:
        self._is_on = is_on

    def find_spec(self, name: str, path: Any = None, _target: object = None) -> ModuleSpec | None:
        patch = {"mosec.server": self._change_stages, "mosec._preload.template": self._record_forks}.get(name)
        if not (patch and (spec := PathFinder.find_spec(name, path)) and spec.loader):
            return None
        execute = spec.loader.exec_module

        def execute_and_patch(module: Any) -> None:
            execute(module)
            patch(sys.modules[name])

        vars(spec.loader)["exec_module"] = execute_and_patch
        return spec

    def _change_stages(self, module: Any) -> None:
        original = module.Server._spec

        def create_spec(server: object) -> Any:
            spec = original(server)
            for stage in spec["stages"]:
                if "engine" not in stage and all(env == stage["env"][0] for env in stage["env"]):
                    stage["preload"] = self._is_on
            return spec

        module.Server._spec = create_spec

    def _record_forks(self, module: Any) -> None:
        original = module.run

        def run(load: object) -> Any:
            fork = original(load)
            Path(__file__).with_name(f"fork-{os.getpid()}").touch()
            return fork

        module.run = run
