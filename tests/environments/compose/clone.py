"""Copies the repository for the tests, because the commands of the manual write files next to docker-compose.yml."""

import os
import shutil
import subprocess

import yaml
from harness import CLONE, PROJECT, ROOT, TAG

FROM_SOURCE = os.environ.get("MOSEC_ARTIFACTS") == "source"
# Marks the images of these tests, so that only they are removed.
LABEL = f"test={PROJECT}"
# Like many images for GPUs, it has another user than root, a Python that pip must not change, and `nvcc` on its PATH.
AGENT_BASE = """
FROM python:3.11-slim-bookworm
RUN touch "$(python3 -c 'import sysconfig; print(sysconfig.get_path("stdlib"))')/EXTERNALLY-MANAGED" \
 && install -D /bin/true /usr/local/cuda/bin/nvcc
ENV PATH=/usr/local/cuda/bin:$PATH
USER nobody
"""


def create_clone() -> None:
    listing = ["git", "ls-files", "-z", "--cached", "--others", "--exclude-standard"]
    for name in subprocess.check_output(listing, cwd=ROOT, text=True).split("\0"):
        if (ROOT / name).is_file():
            (CLONE / name).parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(ROOT / name, CLONE / name)
    _remove_grafana_and_gpus()
    _replace("Dockerfile", " AS base\n", f" AS base\nLABEL {LABEL}\n")
    # The OCR example needs these libraries for OpenCV.
    settings = {"MOSEC_VERSION": TAG, "MOSEC_AGENT_PACKAGES": "libgl1 libglib2.0-0"}
    if not FROM_SOURCE:
        # As a part of the context, these large files would be compressed again for each service.
        files = _build("files", "FROM debian:bookworm-slim\nCOPY . /src/dist/image/", "--file=-", "dist/image")
        _replace("Dockerfile", "FROM ${RUST_IMAGE}", f"FROM {files}")
        settings |= {"MOSEC_ARTIFACTS": "prebuilt", "MOSEC_AGENT_IMAGE": _build("base", AGENT_BASE, "-")}
    (CLONE / ".env").write_text("".join(f"{name}={value}\n" for name, value in settings.items()))


def _remove_grafana_and_gpus() -> None:
    """Lets `up` work on a machine without a registry and without GPUs."""
    _replace("docker-compose.yml", "\n  grafana:\n", "\n  grafana:\n    profiles: [download]\n")
    path = CLONE / "docker-compose.gpu.yml"
    content = yaml.safe_load(path.read_text())
    for service in content["services"].values():
        service.pop("deploy", None)
    path.write_text(yaml.safe_dump(content))


def _replace(name: str, old: str, new: str) -> None:
    text = (CLONE / name).read_text()
    assert old in text
    (CLONE / name).write_text(text.replace(old, new, 1))


def _build(name: str, dockerfile: str, *args: str) -> str:
    image = f"{PROJECT}.invalid/{name}"
    command = ["docker", "build", "--tag", image, "--label", LABEL, *args]
    subprocess.run(command, cwd=ROOT, input=dockerfile, text=True, check=True)
    return image
