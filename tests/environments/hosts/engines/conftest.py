"""Fixtures of the tests with real HTTP servers as engines."""

from examples.conftest import browser  # noqa: F401
