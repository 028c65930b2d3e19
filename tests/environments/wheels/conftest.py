from pathlib import Path

import pytest


@pytest.fixture(scope="session")
def release():
    """The directory with the result of `make release`."""
    return Path(__file__).resolve().parents[3] / "dist/release"


@pytest.fixture(scope="session")
def wheels(release):
    """The wheel of each processor."""
    found = {processor: list(release.glob(f"*_{processor}.whl")) for processor in ("x86_64", "aarch64")}
    assert all(len(files) == 1 for files in found.values()), f"run `make release`: found {found}"
    return {processor: files[0] for processor, files in found.items()}
