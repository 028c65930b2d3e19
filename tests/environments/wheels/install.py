"""Installs a wheel in a temporary virtual environment, serves with it, and prints facts about the run as JSON.

Needs only Python, so that it also runs on a system that has nothing else.
"""

import argparse
import json
import os
import platform
import shutil
import subprocess
import sys
import tempfile
import time
from pathlib import Path

HERE = Path(__file__).resolve().parent
COMPILERS = ("cargo", "rustc", "cc", "gcc", "clang")


def install(wheel: Path, directory: Path) -> Path:
    """Returns the interpreter of a new environment that contains the wheel."""
    subprocess.run([sys.executable, "-m", "venv", directory], check=True)
    python = directory / "bin/python"
    pip = ["-m", "pip", "install", "--quiet", "--disable-pip-version-check", "--no-index", "--no-cache-dir"]
    subprocess.run([str(python), *pip, str(wheel)], check=True)
    return python


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("wheel", type=Path)
    wheel = parser.parse_args().wheel
    start = time.monotonic()
    with tempfile.TemporaryDirectory() as directory:
        python = install(wheel, Path(directory))
        installed = time.monotonic()
        env = os.environ | {"PYTHONPATH": str(HERE.parents[1] / "support")}
        subprocess.run([python, HERE / "serve.py"], env=env, stdout=sys.stderr, check=True)
        facts = {
            "python": platform.python_version(),
            "processor": platform.machine(),
            "libc": os.confstr("CS_GNU_LIBC_VERSION"),
            "compilers": [name for name in COMPILERS if shutil.which(name)],
            "install_seconds": round(installed - start, 1),
            "total_seconds": round(time.monotonic() - start, 1),
        }
    print(json.dumps(facts))


if __name__ == "__main__":
    main()
