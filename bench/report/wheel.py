"""Identifies the wheel to measure, and combines it with the libraries of the benchmarks."""

import re
import shutil
import subprocess
import sys
from pathlib import Path

from . import ROOT

_LIBRARIES = {"wheel": None, "tools": ".venv", "models": "target/models-venv", "ray": "target/autoscaling-venv"}
_PEERS = {
    "MOSEC": ("reference", "mosec"),
    "FastAPI": ("reference", "fastapi"),
    "LitServe": ("models", "litserve"),
    "Ray Serve": ("autoscaling", "ray"),
    "Celery": ("jobs", "celery"),
}


def commit(venv: Path) -> str:
    """Returns the commit of the installed wheel. Exits unless this repository has it."""
    if not (venv / "bin/mosectl").exists():
        sys.exit(f"{venv} has no bin/mosectl: set MEASURE to a virtual environment with the wheel of `make wheel`")
    version = subprocess.check_output([venv / "bin/mosectl", "--version"], text=True).strip()
    found = re.search(r"\(([0-9a-f]{8,})\)", version)
    if not found or subprocess.run(["git", "cat-file", "-e", found[1]], cwd=ROOT, capture_output=True).returncode:
        sys.exit(f"{venv} has `{version}`, which names no commit of this repository: install that of `make wheel`")
    return found[1]


def versions(venv: Path) -> str:
    """Lists the versions of Python and of the other servers."""
    names = [subprocess.check_output([venv / "bin/python", "--version"], text=True).strip()]
    for name, (environment, package) in _PEERS.items():
        [metadata] = _packages(ROOT / f"target/{environment}-venv").glob(f"{package}-*.dist-info")
        names.append(f"{name} {metadata.stem.partition('-')[2]}")
    if shutil.which("nginx"):
        banner = subprocess.check_output(["nginx", "-v"], stderr=subprocess.STDOUT, text=True)
        names.append(f"nginx {banner.rpartition('/')[2].strip()}")
    return ", ".join(names)


def install(venv: Path, directory: Path) -> dict[str, Path]:
    """Creates an environment for each placeholder in the commands of the parts.

    Each has a copy of the wheel, and then finds the libraries of another environment. The copy hides any other build
    in that environment, and does not change if `venv` does.
    """
    return {name: combine(venv, directory / name, libraries) for name, libraries in _LIBRARIES.items()}


def combine(venv: Path, new: Path, libraries: str | None) -> Path:
    """Creates and returns `new`, with the wheel of `venv` and the packages of the environment `libraries`."""
    subprocess.run([venv / "bin/python", "-m", "venv", "--without-pip", new], check=True)
    for package in filter(Path.is_dir, _packages(venv).glob("*mosec*")):
        shutil.copytree(package, _packages(new) / package.name)
    for script in venv.glob("bin/mosec*"):
        copy = Path(shutil.copy(script, new / "bin"))
        copy.write_text(f"#!{new}/bin/python\n{script.read_text()}")  # agents start workers with their own Python
    if libraries:
        line = f"import site; site.addsitedir({str(_packages(ROOT / libraries))!r})\n"
        (_packages(new) / "libraries.pth").write_text(line)
    return new


def _packages(venv: Path) -> Path:
    return next(venv.glob("lib/python*/site-packages"))
