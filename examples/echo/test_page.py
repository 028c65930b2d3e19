"""Tests the Swagger page of the service in a browser."""

from collections.abc import Callable
from pathlib import Path
from typing import Any


def test_swagger_page_sends_a_request(browser: Any, find: Any, serve: Callable[..., Any]) -> None:
    with serve(Path(__file__).with_name("server.py"), "standalone") as service:
        browser.get(f"{service.url}/openapi/swagger")
        assert browser.current_url == f"{service.url}/openapi/swagger/"
        find("#operations-default-post_inference, .opblock-post .opblock-summary").click()
        find(".try-out__btn").click()
        body = find("textarea.body-param__text")
        body.clear()
        body.send_keys('{"text": "from a browser"}')
        find(".execute").click()
        status = find(".live-responses-table tbody .response-col_status")
        response = find(".live-responses-table tbody .response-col_description")
        assert status.text.split()[0] == "200", response.text
        assert "from a browser" in response.text
