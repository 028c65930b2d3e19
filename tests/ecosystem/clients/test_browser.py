"""Calls the models from a page of another origin in Chromium."""

import json

import pytest
from counting_model import CountingModel
from documented import ANSWER, CHAT_TOKENS, MESSAGES, ORIGIN, URL, snippet
from kit import Cluster, Sandbox, fetch, wait_until
from kit.browser import IS_INSTALLED, NOT_INSTALLED, chromium

POST = """
const [url, headers, body] = arguments;
return fetch(url, {method: "POST", headers, body}).then((response) => response.text());
"""


@pytest.fixture(scope="session")
def browser():
    """Serves the documented page at `ORIGIN`, and returns the driver of a browser."""
    if not IS_INSTALLED:
        pytest.skip(NOT_INSTALLED)
    with Sandbox() as site, chromium() as browser:
        (site.directory / "index.html").write_text(snippet("Browser"))
        site.spawn("site", "python", "-m", "http.server", "--bind=127.0.0.1", 5173)
        site.wait_until(lambda: fetch(ORIGIN), "the page", ignore=(OSError,))
        yield browser


def ask(browser, key, origin=ORIGIN):
    browser.get(origin)
    browser.find_element("name", "key").send_keys(key)
    browser.find_element("tag name", "button").click()
    return wait_until(lambda: browser.find_element("tag name", "output").get_property("textContent"), "the answer")


def stream(browser, url, headers):
    """Sends a chat from the page, and returns the data of its events."""
    browser.get(ORIGIN)
    body = json.dumps({"model": "qwen", "messages": MESSAGES, "max_tokens": 3, "stream": True})
    text = browser.execute_script(POST, url, {"content-type": "application/json", **headers}, body)
    return [json.loads(line.removeprefix("data: ")) for line in text.splitlines() if line.startswith("data: {")]


def test_documented_page(browser, key, counts):
    assert "API key" in ask(browser, "wrong")
    assert "Failed to fetch" in ask(browser, key, ORIGIN.replace("localhost", "127.0.0.1"))
    assert ask(browser, key) == ANSWER
    counts.assert_added(qwen=CHAT_TOKENS)


def test_stream_with_the_headers_of_anthropic(browser, key, counts):
    events = stream(browser, f"{URL}/v1/messages", {"x-api-key": key, "anthropic-version": "2023-06-01"})
    assert "".join(event.get("delta", {}).get("text", "") for event in events) == ANSWER
    counts.assert_added(qwen=CHAT_TOKENS)


def test_open_engine_allows_the_page_without_cors_origins(browser, tmp_path):
    with Cluster() as cluster:
        CountingModel().write_gguf(tmp_path / "qwen.gguf")
        stage = {"name": "qwen", "engine": "llama-server -m qwen.gguf --host {socket} --threads 1"}
        route = {"path": "/v1", "models": ["qwen"]}
        cluster.up()
        cluster.deploy({"pipeline": "open", "source": tmp_path, "stages": [stage], "routes": [route]})
        events = stream(browser, f"{cluster.url}/v1/chat/completions", {})
        assert "".join(event["choices"][0]["delta"].get("content") or "" for event in events) == ANSWER
