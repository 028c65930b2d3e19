"""Tests that the real `openai` client shows the reason of each error, and does not repeat slow requests."""

import asyncio
import json
import signal
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor, as_completed
from pathlib import Path

import openai
import pytest
from kit import TIMEOUT, Service, wait_until

KEY, LIMITED_KEY = "a-key-for-the-tests", "a-limited-key-for-the-tests"
SCRIPT = Path(__file__).with_name("openai_service.py")
INVALID = 'request validation error: no model "é"'


@pytest.fixture(scope="module")
def directory(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return tmp_path_factory.mktemp("openai")


@pytest.fixture(scope="module")
def service(directory: Path) -> Iterator[Service]:
    env = {"DIRECTORY": str(directory), "MOSEC_KEYS": f"{KEY},{LIMITED_KEY} rate=1/h"}
    with Service(directory, SCRIPT, "--capacity", "1", "--max-request-size", "1000", env=env) as running:
        yield running


def connect(service: Service, path: str = "/v1", kind=openai.OpenAI, **options):
    return kind(base_url=f"http://127.0.0.1:{service.port}{path}", **{"api_key": KEY, "timeout": TIMEOUT} | options)


def embed(client, model: str, text: str = "a"):
    return client.embeddings.create(model=model, input=text)


def chat(client, model: str, **options):
    return client.chat.completions.create(model=model, messages=[], stream=True, **options)


def error_of(call, *args, **options) -> tuple[int, str, str]:
    with pytest.raises(openai.APIStatusError) as caught:
        call(*args, **options)
    error = caught.value
    assert "mosec-error" not in error.response.headers and error.request_id
    return error.status_code, error.code, error.body["message"]


@pytest.mark.parametrize("call", [embed, chat])
def test_errors_of_workers_have_their_text(service: Service, call) -> None:
    assert error_of(call, connect(service), "invalid") == (422, "validation", INVALID)
    assert error_of(call, connect(service), "own") == (404, "model_not_found", "own text")


def test_all_kinds_of_clients_are_recognized(service: Service, monkeypatch: pytest.MonkeyPatch) -> None:
    class Wrapper(openai.OpenAI):
        pass

    url = f"http://127.0.0.1:{service.port}"
    monkeypatch.setattr(openai, "base_url", f"{url}/v1/")
    monkeypatch.setattr(openai, "api_key", KEY)
    azure = openai.AzureOpenAI(azure_endpoint=url, azure_ad_token=KEY, api_version="1")
    renamed = connect(service, default_headers={"User-Agent": "app/1"})
    for client in (openai, azure, renamed, connect(service, kind=Wrapper)):
        assert error_of(embed, client, "invalid")[2] == INVALID

    async def use_async_client() -> None:
        async with connect(service, kind=openai.AsyncOpenAI) as client:
            assert (await embed(client, "good")).data[0].embedding == [0.5]
            await embed(client, "invalid")

    assert error_of(asyncio.run, use_async_client())[2] == INVALID


@pytest.mark.parametrize("path", ["/v1", "/events"])
def test_error_in_the_middle_of_a_stream_is_raised_with_its_text(service: Service, path: str) -> None:
    stream = chat(connect(service, path), "invalid", user="midway")
    assert next(stream).choices[0].delta.content == "a"
    with pytest.raises(openai.APIError, match=INVALID):
        next(stream)


@pytest.mark.parametrize("path", ["/v1", "/events", "/engine"])
def test_wrong_key_is_explained(service: Service, path: str) -> None:
    client = connect(service, path, api_key="wrong")
    assert error_of(chat, client, "good") == (401, "invalid_api_key", "the API key is not valid")


def test_wrong_path_and_method_are_explained(service: Service) -> None:
    with pytest.raises(openai.NotFoundError, match="no route has the path /embeddings: check the base URL; add /v1"):
        embed(connect(service, ""), "good")
    message = "/v1/chat/completions does not accept GET: use POST"
    assert error_of(connect(service).chat.completions.list) == (405, "method_not_allowed", message)


@pytest.mark.parametrize("path", ["/v1", "/events"])
def test_limit_of_the_body_is_named(service: Service, path: str) -> None:
    expected = (413, "body_too_large", "request body is too large: the limit is 1000 bytes")
    assert error_of(chat, connect(service, path), "x" * 1000) == expected


def test_limit_of_a_key_is_named(service: Service) -> None:
    client = connect(service, api_key=LIMITED_KEY, max_retries=0)
    embed(client, "good")
    expected = (429, "key_rate_limit", "the API key has exceeded its rate: the limit is 1/h")
    assert error_of(embed, client, "good") == expected


def test_limit_of_the_queue_is_named(service: Service, directory: Path) -> None:
    client = connect(service, max_retries=0)
    with ThreadPoolExecutor(20) as threads:
        first = next(as_completed([threads.submit(embed, client, "held") for _ in range(20)]))
        (directory / "release").touch()
    message = "too many request: task queue is full: the limit is 1 waiting requests"
    assert error_of(first.result) == (429, "queue_full", message)


@pytest.mark.parametrize(
    ("call", "path", "model", "code"),
    [
        (embed, "/brief", "slow", "forward_timeout"),
        (chat, "/brief", "slow", "forward_timeout"),
        (embed, "/brief", "crash", "worker_crashed"),
    ],
)
def test_slow_and_crashing_requests_run_once(service: Service, directory: Path, call, path, model, code) -> None:
    (directory / "runs").write_text("")
    assert error_of(call, connect(service, path), model)[1] == code
    assert (directory / "runs").read_text().split().count(model) == 1


def test_other_clients_get_json_only_from_engines(service: Service) -> None:
    status, headers, body = service.post("/v1/embeddings", b"{}")
    assert (status, headers["content-type"], body[:10]) == (401, "text/plain; charset=utf-8", b"an API key")
    assert json.loads(service.post("/engine/a", b"{}")[2])["error"]["code"] == "invalid_api_key"
    as_other = {"User-Agent": "app/1", "X-Stainless-Lang": openai.Omit()}
    with pytest.raises(openai.UnprocessableEntityError) as caught:
        chat(connect(service, default_headers=as_other), "invalid")
    assert caught.value.response.text == INVALID and "mosec-error" not in caught.value.response.headers


def test_stopping_service_allows_a_retry(service: Service, directory: Path) -> None:
    """Comes last, because it stops the service."""
    (directory / "release").unlink(missing_ok=True)
    client = connect(service, max_retries=0)
    stream = chat(client, "held", user="midway")
    service.process.send_signal(signal.SIGTERM)
    wait_until(lambda: service.get("/")[0] == 503, "the service drains")
    with pytest.raises(openai.InternalServerError, match="gracefully shutting down") as caught:
        embed(client, "good")
    assert "x-should-retry" not in caught.value.response.headers
    (directory / "release").touch()
    assert len(list(stream)) == 2
