"""Follows docs/guides/existing-services.md."""

import itertools
import json
import shlex
import shutil
import wave
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

import httpx
from kit import ROOT, TIMEOUT, Cluster, fetch_text

from docs.tools.pages import Code, find_code

INTRODUCTION, *SECTIONS = (ROOT / "docs/guides/existing-services.md").read_text().split("\n## ")
RECIPES = {section.partition("\n")[0]: find_code(section) for section in SECTIONS}
MAX_NEW_LINES = 15


def new_files(heading: str) -> dict[str, str]:
    return {code.options.split('"')[1]: code.text for code in RECIPES[heading] if code.options}


def python_of(heading: str) -> str:
    return next(code.text for code in RECIPES[heading] if code.language == "python")


def copy_app(cluster: Cluster, name: str) -> Path:
    return shutil.copytree(Path(__file__).parent / "apps" / name, cluster.directory / name)


def deploy(cluster: Cluster, heading: str, project: Path, changes: Mapping[str, str] = {}) -> None:
    """Adds the files of a recipe to a project, and runs its one command. `changes` replaces texts in these files."""
    for name, text in new_files(heading).items():
        for old, new in changes.items():
            text = text.replace(old, new)
        with (project / name).open("x") as file:
            file.write(text)
    [command] = _commands(RECIPES[heading]) or _commands(find_code(INTRODUCTION))
    cluster.mosectl(*command, cwd=project)
    [pipeline] = cluster.status()["pipelines"]
    assert {stage["ready"] for stage in pipeline["stages"]} == {2}


def _commands(blocks: list[Code]) -> list[list[str]]:
    return [shlex.split(line)[2:] for code in blocks for line in code.text.splitlines() if line.startswith("$ mosectl")]


def visit_both_replicas(cluster: Cluster, visit: Callable[[str, str], object]) -> None:
    """Calls `visit` with the gateways in both orders, until it has returned the process IDs of two replicas."""
    orders, pids = itertools.cycle([cluster.urls, cluster.urls[::-1]]), set()
    cluster.wait_until(lambda: pids.add(visit(*next(orders))) or len(pids) == 2, "responses of both replicas")


def get(url: str) -> Any:
    return json.loads(fetch_text(url))


def post(url: str, **options: Any) -> httpx.Response:
    return httpx.post(url, timeout=TIMEOUT, trust_env=False, **options).raise_for_status()


def write_silence(path: Path, seconds: int) -> Path:
    with wave.open(str(path), "wb") as file:
        file.setparams((1, 2, 48_000, 0, "NONE", ""))
        file.writeframes(bytes(96_000 * seconds))
    return path
