"""Tests when workers get a default for their threads. tests/ecosystem/pytorch tests its effect."""

import os
import subprocess
import sys

import pytest

PROGRAM = """
import os
from mosec._process.threads import default_threads

os.cpu_count = lambda: 8
with default_threads({count}):
    {script}
    loaded = os.environ.get("OMP_NUM_THREADS")
print(loaded, os.environ.get("OMP_NUM_THREADS"), os.environ.get("MKL_NUM_THREADS"))
"""


@pytest.mark.parametrize(
    ("count", "variable", "script", "expected"),
    [
        (4, None, "import numpy", "4 4"),
        (4, None, "pass", "None 4"),
        (4, "", "import numpy", "4 4"),
        (4, "6", "import numpy", "6 6"),
        (4, None, "import json; os.environ.setdefault('OMP_NUM_THREADS', '1'); import numpy", "1 1"),
        (8, None, "import numpy", "None None"),
        (None, None, "import numpy", "None None"),
    ],
)
def test_default_applies_before_numpy_and_after_the_settings_of_the_user(count, variable, script, expected) -> None:
    env = {name: value for name, value in os.environ.items() if not name.endswith("_NUM_THREADS")}
    env |= {} if variable is None else {"OMP_NUM_THREADS": variable}
    command = [sys.executable, "-c", PROGRAM.format(count=count, script=script)]
    assert subprocess.check_output(command, env=env, text=True) == f"{expected} None\n"
