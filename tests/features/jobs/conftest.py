"""Runs each test that asks for a store with SQLite, and in the long form also with PostgreSQL."""

from collections.abc import Iterator

import pytest
from kit.postgres import Postgres

pytest.register_assert_rewrite("jobs.failures.rig")
STORES = ["sqlite", pytest.param("postgres", marks=pytest.mark.long)]


@pytest.fixture(scope="session")
def postgres() -> Iterator[Postgres]:
    # Only a power failure would need the syncs.
    with Postgres("fsync=off") as server:
        yield server


def new_store(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> str:
    """A value for `--job-store`."""
    if request.param == "sqlite":
        return str(tmp_path_factory.mktemp("store") / "jobs.db")
    server: Postgres = request.getfixturevalue("postgres")
    return server.create_database()


job_store = pytest.fixture(new_store, name="job_store", params=STORES)
module_job_store = pytest.fixture(new_store, name="module_job_store", params=STORES, scope="module")
