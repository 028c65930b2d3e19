"""Connects to a `WebSocketWorker` with a key, from `websockets`, OpenAI's client and Chromium."""

import json
from pathlib import Path

import openai
import pytest
from kit import TIMEOUT, Sandbox, Service, fetch
from kit.browser import IS_INSTALLED, MICROPHONE, NOT_INSTALLED, Page, chromium
from websockets import InvalidStatus
from websockets.sync.client import connect

KEY = "a-key-for-websockets"
SESSION = {"type": "transcription"}
# The suite has its own network, so this port is free.
SITE_PORT = 5174
ALLOWED, FOREIGN = f"http://localhost:{SITE_PORT}", f"http://127.0.0.1:{SITE_PORT}"
CONNECT = """
const [url, key, session] = arguments;
const socket = new WebSocket(url, key ? ["realtime", `openai-insecure-api-key.${key}`] : []);
return new Promise((resolve) => {
    socket.onopen = () => socket.send(JSON.stringify({session}));
    socket.onmessage = ({data}) => { resolve([socket.protocol, JSON.parse(data).session]); socket.close(); };
    socket.onerror = () => resolve("refused");
});
"""


@pytest.fixture(scope="module")
def service(tmp_path_factory):
    directory, script = tmp_path_factory.mktemp("live"), Path(__file__).parent / "services/live.py"
    with Service(directory, script, f"--cors-origins={ALLOWED}", env={"MOSEC_KEYS": KEY}) as service:
        yield service
        assert KEY not in service.output


@pytest.fixture
def url(service):
    return f"ws://127.0.0.1:{service.port}/v1/realtime"


@pytest.fixture(scope="module")
def page():
    if not IS_INSTALLED:
        pytest.skip(NOT_INSTALLED)
    with chromium(*MICROPHONE) as driver:
        yield Page(driver)


def test_websockets_needs_a_key(url):
    with pytest.raises(InvalidStatus, match="401"), connect(url):
        pass
    with connect(url, additional_headers={"authorization": f"Bearer {KEY}"}, open_timeout=TIMEOUT) as socket:
        socket.send(json.dumps({"session": SESSION}))
        assert json.loads(socket.recv(TIMEOUT))["session"] == SESSION


def test_the_realtime_client_of_openai_needs_a_key(service):
    def realtime(key):
        return openai.OpenAI(base_url=f"{service.url}/v1", api_key=key).realtime.connect(model="whisper")

    with pytest.raises(InvalidStatus, match="401"), realtime("wrong"):
        pass
    with realtime(KEY) as connection:
        connection.session.update(session=SESSION)
        assert connection.recv().session.type == "transcription"


def test_chromium_needs_a_key(service, url, page):
    page.open(f"{service.url}/captions")
    results = [page.run(CONNECT, url, key, SESSION) for key in ("", "wrong", KEY)]
    assert results == ["refused", "refused", ["realtime", SESSION]]


def test_a_page_of_another_origin_must_be_allowed(url, page):
    with Sandbox() as site:
        site.spawn("site", "python", "-m", "http.server", "--bind=127.0.0.1", SITE_PORT)
        site.wait_until(lambda: fetch(FOREIGN), "the site", ignore=(OSError,))
        for origin, expected in ((FOREIGN, "refused"), (ALLOWED, ["realtime", SESSION])):
            page.open(origin)
            assert page.run(CONNECT, url, KEY, SESSION) == expected


def test_the_captions_ask_for_a_key_repeat_unconfirmed_audio_and_show_markup_as_text(service, page):
    page.open(f"{service.url}/captions")
    for key, status in (("", "Enter a valid API key"), ("a/b=", "cannot send this API key"), (KEY, "Listening.")):
        page.fill("API key", key)
        page.click("Start")
        page.find("[role=status]", status)
    page.find("#draft", "<b>again</b>")
    page.click("Stop")
    page.find("[role=status]", "Stopped.")
    assert page.find("[role=log]").text.splitlines() == ["<img src=x>", "complete"]
