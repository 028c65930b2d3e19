import pytest
from release import Release, releases


@pytest.fixture(scope="module", params=releases(), ids=str)
def release(request: pytest.FixtureRequest) -> Release:
    release: Release = request.param
    return release
