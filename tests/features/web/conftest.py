"""One browser for the tests of each process."""

from collections.abc import Iterator

import pytest
from kit.browser import IS_INSTALLED, NOT_INSTALLED, Page, WebDriver, chromium


@pytest.fixture(scope="session")
def browser() -> Iterator[WebDriver]:
    if not IS_INSTALLED:
        pytest.skip(NOT_INSTALLED)
    with chromium() as driver:
        yield driver


@pytest.fixture
def page(browser: WebDriver) -> Iterator[Page]:
    page = Page(browser)
    yield page
    try:
        page.assert_clean()
    finally:
        browser.get("about:blank")
