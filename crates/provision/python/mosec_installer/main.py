"""Carries out one request of the agent or `mosectl`. `code/installer.rs` defines the requests and their results."""

import json
import os
import select
import shutil
import signal
import sys
import threading
from importlib.metadata import Distribution
from pathlib import Path
from typing import Any

from mosec_installer.conda import activate, activation_variables, create, read_lock
from mosec_installer.credentials import Secrets
from mosec_installer.environment import Environment
from mosec_installer.inputs import PROJECT_FILE, Inputs, InstallError
from mosec_installer.installer import Installer
from mosec_installer.project import Project, UnlockedProject
from mosec_installer.steps import report
from mosec_installer.uv_lock import LockedProject

# Maximum number of unpinned requirements in a result, which has a limited size.
_MAX_UNPINNED = 8
# The same for names that are also paths.
_MAX_LOCAL_NAMES = 8
# The same for variables.
_MAX_VARIABLES = 100


def main(text: str) -> None:
    request = json.loads(text)
    threading.Thread(target=_end_with_agent, daemon=True).start()
    try:
        if "activate" in request:
            result = activate(Path(request["activate"]), request["has_workers"])
        else:
            result = install(request, request["target"]) if request.get("target") else inspect(request)
    except (InstallError, OSError) as error:
        sys.exit(str(error))
    print(json.dumps(result))


def _end_with_agent() -> None:
    """Kills the installers when the output loses its reader. They would write into the next agent's environment."""
    output = select.poll()
    output.register(sys.stdout, select.POLLHUP)  # Linux always reports POLLERR, but macOS only what is asked for
    output.poll()
    os.killpg(os.getpid(), signal.SIGKILL)


def inspect(request: dict[str, Any]) -> dict[str, Any]:
    inputs, _ = _read(request, Path(request["dir"]))
    read_lock(request["conda"], inputs)
    return {
        "digest": inputs.digest(),
        "has_directory": inputs.has_directory,
        "unpinned": inputs.unpinned[:_MAX_UNPINNED],
        "local_names": inputs.local_names[:_MAX_LOCAL_NAMES],
        "variables": sorted(inputs.variables)[:_MAX_VARIABLES],
        "requires_python": inputs.requires_python,
        "python_minor": sys.version_info.minor,
    }


def install(request: dict[str, Any], target: dict[str, Any]) -> dict[str, Any]:
    path, cache = Path(target["path"]), Path(target["cache"]) if target["cache"] else None
    inputs, project = _read(request, Path(request["dir"]))
    if inputs.has_directory and inputs.is_bundle:
        # Builds write into the directory, and editable packages stay there, but the agent may remove the bundle.
        inputs, project = _read(request, shutil.copytree(inputs.root, path / "source", symlinks=True))
    work = path / "work"
    work.mkdir(mode=0o700)
    if lines := request["conda"]:
        if version := target.get("cuda_version"):
            # micromamba would take the version of an installed toolkit, or need `nvidia-smi` on the `PATH`.
            os.environ["CONDA_OVERRIDE_CUDA"] = version
        # micromamba must create the directory itself, but the sandbox needs one that exists.
        create(path / "conda", lines, read_lock(lines, inputs), work, cache)
        os.environ.update(activation_variables(path / "conda"))
        environment = Environment(path / "conda", is_foreign=True)
        environment.remove_runtime()
        if not request["lines"]:
            shutil.rmtree(work)
            return {"uses_variables": False}
    else:
        environment = Environment.create(path, target["python"], target["sites"])
    secrets = Secrets(*target["secrets"]) if target.get("secrets") else None
    installer = Installer(target["tool"], environment, work, cache, target["variables"], secrets)
    if not installer.is_uv:
        environment.declare_runtime(inputs.runtime_versions)
    try:
        if project:
            project.install(installer)
        else:
            installer.install_inputs(inputs, inputs.root if inputs.files or inputs.has_directory else None)
    except InstallError as error:
        raise InstallError("\n".join([str(error), *inputs.missing_links])) from None
    report("finishing")
    shutil.rmtree(work)
    environment.remove_runtime()
    environment.add_base_programs([] if lines else target["sites"])
    built = _remember_builds(installer.built, cache)
    has_build = any(name in built or _is_from_source(found) for name, found in environment.installed().items())
    if secrets:
        # These files have the URL of a package after its variables are replaced.
        for origin in environment.site.glob("*.dist-info/direct_url.json"):
            if not json.loads(origin.read_bytes())["url"].startswith("file:"):
                origin.unlink()
    return {"uses_variables": bool(inputs.variables) or has_build}


def _read(request: dict[str, Any], root: Path) -> tuple[Inputs, LockedProject | UnlockedProject | None]:
    inputs = Inputs(Path(os.path.normpath(root)), request["is_bundle"])
    lines = [line for line in request["lines"] if not line.startswith("#")]
    is_one_file = len(lines) == 1 and lines[0].startswith("-r ")
    match = PROJECT_FILE.fullmatch(lines[0].removeprefix("-r ").strip("'")) if is_one_file else None
    if match:
        try:
            project = Project(inputs, inputs.add_path(match[1], inputs.root).parent, (match[3] or "").split(","))
            return inputs, LockedProject(project) if match[2] == "uv.lock" else UnlockedProject(project)
        except (AttributeError, KeyError, TypeError) as error:
            raise InstallError(f"{match[1]} has an unexpected structure ({error!r}): check it with `uv lock`") from None
    inputs.add_lines(lines, inputs.root)
    if inputs.files:
        # uv reads its settings in the working directory.
        if (root / "uv.toml").is_file():
            inputs.add_path("uv.toml", inputs.root)
        if (root / "pyproject.toml").is_file() and b"tool.uv" in (root / "pyproject.toml").read_bytes():
            inputs.add_path("pyproject.toml", inputs.root)
    return inputs, None


def _is_from_source(distribution: Distribution) -> bool:
    """Returns whether a package is from a path or URL other than a wheel. uv may not print the name of these."""
    origin = distribution.read_text("direct_url.json")
    is_of_conda = (distribution.read_text("INSTALLER") or "").strip() == "conda"
    return origin is not None and not is_of_conda and ".whl" not in json.loads(origin)["url"]


def _remember_builds(names: set[str], cache: Path | None) -> set[str]:
    """Adds the packages that earlier installations have built, because their wheels now come from the cache."""
    if cache is None:
        return names
    (cache / "built").mkdir(exist_ok=True)
    for name in names:
        (cache / "built" / name).touch()
    return set(os.listdir(cache / "built"))
