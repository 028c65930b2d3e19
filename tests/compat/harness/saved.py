"""Keeps the observations of the reference between runs. They do not depend on the code of this project."""

import hashlib
import pickle
import sys
import tempfile
from pathlib import Path

from kit import ROOT

from .case import Case, Observations

# The files that determine what the reference does.
INPUTS = ("requirements/reference.txt", "tests/compat/**/*", "tests/kit/**/*")


class SavedObservations:
    """Has one file for each script in `directory`. A change to any of `INPUTS` makes all of them invalid."""

    def __init__(self, directory: Path, root: Path = ROOT) -> None:
        digest = hashlib.sha256(sys.version.encode())
        for file in sorted(file for pattern in INPUTS for file in root.glob(pattern)):
            if file.is_file() and "__pycache__" not in file.parts:
                digest.update(bytes(file.relative_to(root)) + file.read_bytes())
        self._directory = directory / digest.hexdigest()[:16]
        self._directory.mkdir(parents=True, exist_ok=True)

    def load(self, case: Case) -> Observations | None:
        file = self._file(case)
        return pickle.loads(file.read_bytes()) if file.exists() else None

    def save(self, case: Case, observations: Observations) -> None:
        with tempfile.NamedTemporaryFile(dir=self._directory, delete=False) as partial:
            pickle.dump(observations, partial)
        Path(partial.name).replace(self._file(case))

    def _file(self, case: Case) -> Path:
        return self._directory / f"{case.script.__module__}.{case.script.__name__}"
