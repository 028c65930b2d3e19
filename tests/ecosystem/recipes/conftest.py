"""A cluster of two gateways and two nodes, whose Python has only this project's wheel."""

import os
import subprocess
import venv
from collections.abc import Iterator
from pathlib import Path

import pytest
from kit import ROOT, Cluster
from kit.browser import IS_INSTALLED, NOT_INSTALLED, Page, chromium

UV = ROOT / "target/tools-venv/bin/uv"
# The clients read these when they are imported.
os.environ |= {
    "BENTOML_DO_NOT_TRACK": "True",
    "FASTMCP_CHECK_FOR_UPDATES": "off",
    "GRADIO_ANALYTICS_ENABLED": "False",
    "HF_HUB_DISABLE_IMPLICIT_TOKEN": "1",
    "HF_HUB_DISABLE_TELEMETRY": "1",
    "MLFLOW_DISABLE_TELEMETRY": "true",
}


@pytest.fixture(scope="session")
def programs(tmp_path_factory: pytest.TempPathFactory) -> Path:
    directory = tmp_path_factory.mktemp("node")
    venv.create(directory, symlinks=True)
    [wheel] = ROOT.glob("target/wheel-dev/*.whl")
    subprocess.run([UV, "pip", "install", "--quiet", "--no-cache", "--python", directory, wheel], check=True)
    (directory / "bin/uv").symlink_to(UV)
    return directory / "bin"


@pytest.fixture
def cluster(programs: Path) -> Iterator[Cluster]:
    # The nodes share downloads, and compile only the modules that they import.
    env = {
        "UV_CACHE_DIR": subprocess.check_output([UV, "cache", "dir", "--color=never"], text=True).strip(),
        "UV_COMPILE_BYTECODE": 0,
        "UV_CONSTRAINT": ROOT / "requirements/recipes.txt",
    }
    with Cluster(programs=programs, env=env) as cluster:
        cluster.start_member()
        for number in (1, 2):
            # As on two hosts, one replica must not find the tasks and uploads of the other.
            own = dict.fromkeys(["BENTOML_HOME", "GRADIO_TEMP_DIR"], cluster.directory / f"home-{number}")
            cluster.start_agent(number, f"--data-dir=node-{number}", *(f"--worker-env={name}" for name in own), env=own)
            cluster.start_gateway(number, "--job-store=jobs.db")
        cluster.wait_until_ready()
        yield cluster
        # A regular stop would wait for the streams that Gradio's clients leave open.
        for number in (1, 2):
            cluster.kill(f"gateway-{number}")


@pytest.fixture
def page() -> Iterator[Page]:
    if not IS_INSTALLED:
        pytest.skip(NOT_INSTALLED)
    with chromium() as driver:
        yield Page(driver)
