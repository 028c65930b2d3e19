"""The tests with real HTTP servers and a real systemd run only with MOSEC_TEST_LONG=1."""

import os

IS_LONG = os.environ.get("MOSEC_TEST_LONG") == "1"
collect_ignore = [] if IS_LONG else ["engines"]


def pytest_collection_modifyitems(config, items):
    long = [item for item in items if not IS_LONG and item.path.match("systemd/*") and "hosts" in item.fixturenames]
    config.hook.pytest_deselected(items=long)
    items[:] = [item for item in items if item not in long]
