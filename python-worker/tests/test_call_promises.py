"""Tests that the rules for timeouts, retries, errors and disconnects also hold through one and two callers."""

import json
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from http.client import HTTPConnection
from pathlib import Path

import openai
import pytest
from kit import TIMEOUT, Service, call, wait_until
from promises_service import Paths

from mosec import Runtime, Server

# Takes longer than the timeout of `/short` and `/limited`.
LONG = "think " * 13


@pytest.fixture(scope="module")
def service(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Service]:
    script = Path(__file__).with_name("promises_service.py")
    with Service(tmp_path_factory.mktemp("promises"), script, "--timeout", "10m") as service:
        yield service


def ask(service: Service, route: int | str, prompt: str, way: str = "await", stream: bool = False) -> str:
    """Returns the answer, or the status and the message of the error. `way`: how the callers call."""
    with openai.OpenAI(base_url=f"{service.url}/{route}", api_key="none", timeout=TIMEOUT, max_retries=0) as client:
        try:
            messages = [{"role": "user", "content": prompt}]
            answer = client.chat.completions.create(model=way, messages=messages, stream=stream)
            if stream:
                return "".join(chunk.choices[0].delta.content or "" for chunk in answer)
            return answer.choices[0].message.content
        except openai.APIConnectionError as error:
            return type(error).__name__
        except openai.APIError as error:
            return f"{getattr(error, 'status_code', error.code)} {error.body['message']}"


def expect_all(service: Service, cases: dict[tuple, str]) -> None:
    """`cases`: the start of the result for arguments of `ask`."""
    with ThreadPoolExecutor(len(cases)) as pool:
        results = pool.map(lambda case: ask(service, *case)[: len(cases[case])], cases)
    assert dict(zip(cases, results, strict=True)) == cases


def test_progress_of_a_callee_renews_the_timeouts_of_its_callers(service: Service) -> None:
    prompts = {f"{LONG} a": "a", f"a {LONG} b": "ab", "think a " * 13: "a" * 13, "a hang": "408"}
    expect_all(service, {("short", text, way): prompts[text] for text in prompts for way in ("await", "stream")})


def test_timeout_of_a_route_limits_its_callers_and_the_pauses_of_a_stream(service: Service) -> None:
    cases = {
        ("limited", f"{LONG} a"): "408",
        ("limited", "hang", "stream", True): "408",
        ("limited", "a hang", "stream", True): "APIConnectionError",
        ("limited", "think a " * 13, "stream", True): "a" * 13,
        (2, f"{LONG} a"): "a",
    }
    expect_all(service, cases)
    assert "has the timeout 1800s of stage" in service.output


@pytest.mark.parametrize("timeout", [0, -1, "soon", float("nan"), []])
def test_invalid_timeout_of_a_route_is_named(timeout) -> None:
    with pytest.raises(AssertionError, match="timeout of route '/a'"):
        Server().append_route("/a", [Runtime(Paths)], timeout=timeout)


@pytest.mark.parametrize("word", ["invalid", "busy", "json"])
def test_client_gets_the_same_error_through_callers(service: Service, word: str) -> None:
    expected = ask(service, 0, word)
    assert expected.endswith(" no")
    for prompt in (word, f"a {word}"):
        for route, way, stream in [(1, "await", False), (2, "await", True), (2, "stream", False), (2, "stream", True)]:
            assert ask(service, route, prompt, way, stream) == expected, (prompt, route, way, stream)
    assert ask(service, "relay", f"a {word}", "stream", True) == expected


@pytest.mark.parametrize("way", ["await", "stream"])
def test_request_survives_a_killed_model_behind_two_callers(service: Service, way: str, tmp_path: Path) -> None:
    assert ask(service, 2, f"a think {tmp_path}/killed b", way) == "ab"


def test_progress_leaves_a_call_all_its_attempts(service: Service, tmp_path: Path) -> None:
    assert ask(service, 2, f"a think {tmp_path}/first {tmp_path}/second b") == "ab"


def test_each_stage_and_callee_knows_the_route(service: Service) -> None:
    forged = {"mosec-path": "/other"}
    assert json.load(service.post_json("/a?x=1", [], forged)) == ["/a"]
    assert call(f"{service.url}/b", []) == ["/b", "/b"]
    assert service.post_json("/c", [], forged).read() == b'data: ["/c"]\n\n'
    for route in range(3):
        assert ask(service, route, "path") == f"/{route}/chat/completions"


class Client:
    """A request to `/share`."""

    def __init__(self, service: Service, directory: Path, name: str, way: str) -> None:
        self._connection = HTTPConnection("127.0.0.1", service.port, timeout=TIMEOUT)
        self._directory, self._name = directory, name
        self._connection.request("POST", "/share", json.dumps([str(directory), name, way]))
        for event in (f"{name}-waits", "entered"):
            wait_until((directory / event).exists, event)

    def leave(self) -> None:
        self._connection.close()
        wait_until((self._directory / f"{self._name}-left").exists, "the disconnect")

    def finish(self) -> bytes:
        (self._directory / "open").touch()
        body = self._connection.getresponse().read()
        self.leave()
        return body


@pytest.mark.parametrize("way", ["shielded", "plain"])
def test_shared_call_outlives_its_first_client(service: Service, way: str, tmp_path: Path) -> None:
    first, second = (Client(service, tmp_path, name, way) for name in "ab")
    first.leave()
    assert second.finish() == b"3"


@pytest.mark.parametrize("way", ["shielded", "plain"])
def test_shared_call_ends_with_its_last_client(service: Service, way: str, tmp_path: Path) -> None:
    for client in [Client(service, tmp_path, name, way) for name in "ab"]:
        client.leave()
    wait_until((tmp_path / "cancelled").exists, "the cancellation")


@pytest.mark.parametrize("way", ["kept and shielded", "kept", "kept among many", "explicit", "explicit and shielded"])
def test_task_that_the_worker_keeps_serves_later_requests(service: Service, way: str, tmp_path: Path) -> None:
    Client(service, tmp_path, "a", way).leave()
    assert Client(service, tmp_path, "b", way).finish() == b"3"
