from collections.abc import Iterator

import pytest
from jobs.failures.rig import Rig


@pytest.fixture
def rig(job_store: str) -> Iterator[Rig]:
    with Rig(job_store) as rig:
        yield rig
