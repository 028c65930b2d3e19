"""Lets agents load `nvml_stand_in.c` as the library of NVIDIA's driver. Needs a C compiler."""

import subprocess
from pathlib import Path

from .sandbox import ROOT

SOURCE = ROOT / "tests/environments/hosts/gpus/nvml_stand_in.c"


def install(directory: Path, gpus: str) -> dict[str, Path]:
    """Builds the library in a directory, and returns the variables that load it. `gpus`: a word for each GPU."""
    subprocess.run(["cc", "-shared", "-fPIC", "-o", directory / "libnvidia-ml.so.1", SOURCE], check=True)
    (directory / "gpus").write_text(gpus)
    (directory / "contexts").touch()
    return {
        "LD_LIBRARY_PATH": directory,
        "STAND_IN_GPUS": directory / "gpus",
        "STAND_IN_CONTEXTS": directory / "contexts",
    }
