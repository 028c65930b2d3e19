"""Limits of API keys in tokens, with llama.cpp and the `openai` client.

The limits are for an hour, so that the buckets regain almost nothing during a test.
"""

import itertools
import json
import sys
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import openai
import pytest
from kit import TIMEOUT, Cluster, Service, fetch, read_metric, wait_until
from support import APP, SERVICES, llama_stage

LIMIT = 1000
ANSWER = 50
COUNTING = {"model": "count", "messages": [{"role": "user", "content": "after 7"}], "max_tokens": ANSWER}
ECHO_ENGINE = APP["engine"].replace("app:app", "named_engine:app")
SCRIPT = f"""
from mosec import Server

if __name__ == "__main__":
    server = Server()
    command = {f"{sys.executable} -m {ECHO_ENGINE}"!r}
    server.append_engine(command, env={{"NAME": "echo"}}, models="echo", max_concurrency=1, fair_keys=True, jobs=True)
    server.run()
"""
KEYS = {"small": "tokens=100/h", "other": "", "quick": "tokens=1000/s", "both": "tokens=100/h rate=2/h"}


@pytest.fixture(scope="module")
def llama(shared_cluster: Cluster, model: Path) -> Cluster:
    routes = [{"path": "/v1", "models": "count"}]
    manifest = {"pipeline": "llama", "source": SERVICES, "stages": [llama_stage(model)], "routes": routes}
    shared_cluster.deploy(manifest | {"keys": "required"})
    return shared_cluster


def connect(url: str, key: str) -> openai.OpenAI:
    return openai.OpenAI(base_url=f"{url}/v1", api_key=key, max_retries=0, timeout=TIMEOUT)


def whole_answer(client: openai.OpenAI) -> int:
    return client.chat.completions.create(**COUNTING).usage.total_tokens


def whole_stream(client: openai.OpenAI) -> int:
    chunks = list(client.chat.completions.create(**COUNTING, stream=True))
    assert not any(chunk.usage for chunk in chunks), "the client has not asked for the usage"
    return chunks[-1].timings["prompt_n"] + chunks[-1].timings["cache_n"] + chunks[-1].timings["predicted_n"]


def abandoned_stream(client: openai.OpenAI) -> int:
    """Leaves before the usage. Returns the tokens that it has read."""
    with client.chat.completions.create(**COUNTING | {"max_tokens": 240}, stream=True) as chunks:
        return len(list(itertools.islice(chunks, 4 * ANSWER)))


# The estimate of a prompt includes its JSON, and a gateway also charges the events that a client has left unread.
@pytest.mark.parametrize(
    ("ask", "gateways", "least"), [(whole_answer, 2, 0.9), (whole_stream, 1, 0.9), (abandoned_stream, 1, 0.8)]
)
def test_a_key_gets_its_limit_and_then_429(
    llama: Cluster, ask: Callable[[openai.OpenAI], int], gateways: int, least: float
) -> None:
    name = ask.__name__.replace("_", "-")
    key = llama.mosectl("key", "create", f"--name={name}", f"--tokens={LIMIT}/h")
    clients = [connect(url, key) for url in llama.urls[:gateways]]
    used, start = 0, time.monotonic()
    missing = read_metric(llama.url, "mosec_gateway_usage_missing_total", required=False)

    def has_used_limit() -> bool:
        """A gateway may also reject a request while its share is on the way."""
        nonlocal used
        for client in itertools.cycle(clients):
            try:
                used += ask(client)
            except openai.RateLimitError as error:
                assert error.code == "key_token_limit" and f"the limit is {LIMIT}/h" in error.message
                assert int(error.response.headers["retry-after"]) > 0
                return used >= least * LIMIT
            regained = LIMIT * (time.monotonic() - start) / 3600
            assert used <= 1.1 * LIMIT + regained + (gateways - 1) * ANSWER
        raise AssertionError

    wait_until(has_used_limit, "the whole limit")
    missing = read_metric(llama.url, "mosec_gateway_usage_missing_total") - missing
    assert (missing > 0) == (ask is abandoned_stream)


def test_keys_show_their_limit_and_budgets_are_refused(llama: Cluster) -> None:
    llama.mosectl("key", "create", "--name=reports", "--tokens=200000/minute")
    assert {key["name"]: key.get("tokens") for key in llama.json("key", "list")}["reports"] == "200000/min"
    assert "200000/min" in llama.mosectl("key", "list")
    assert "create key reports (tokens: 200000/min)" in llama.mosectl("audit")
    with pytest.raises(AssertionError, match='found "9000000/month": gateways store no usage'):
        llama.mosectl("key", "create", "--name=budget", "--tokens=9000000/month")


def test_errors_use_no_tokens_and_a_debt_ends_with_its_gateway(llama: Cluster) -> None:
    key = llama.mosectl("key", "create", "--name=debtor", "--tokens=10/h")
    client = connect(llama.url, key)
    for _ in range(3):
        with pytest.raises(openai.BadRequestError, match="context"):
            client.chat.completions.create(**COUNTING | {"messages": [{"role": "user", "content": "a b " * 500}]})
    assert whole_answer(client) > ANSWER
    with pytest.raises(openai.RateLimitError) as error:
        whole_answer(client)
    assert int(error.value.response.headers["retry-after"]) > 3 * 3600
    # Requests that run no model still work.
    assert [model.id for model in client.models.list()] == ["count"]

    for number in (1, 2):
        llama.kill(f"gateway-{number}")
        llama.start_gateway(number)
    wait_until(lambda: whole_answer(client), "an answer", ignore=(openai.APIError,))


@pytest.fixture(scope="module")
def script(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Service]:
    directory = tmp_path_factory.mktemp("script")
    keys = "".join(f"{name * 8} name={name} {limits}\r\n" for name, limits in KEYS.items())
    (directory / "keys.txt").write_text(keys, encoding="utf-8-sig")
    with Service(directory, SCRIPT, "--keys-file", directory / "keys.txt") as service:
        yield service


def send(script: Service, key: str, tokens: int, **headers: str) -> tuple[int, Any]:
    """Sends a request for which the engine reports one more than this number of tokens."""
    body = json.dumps({"model": "echo", "messages": [{"content": "a" * tokens}]}).encode()
    response = fetch(f"{script.url}/v1/chat/completions", body, {"x-api-key": key * 8, **headers})
    return response.status, json.loads(response.body)


def submit(script: Service, key: str, tokens: int) -> Callable[[], str]:
    """Submits a job, and returns a function for its status."""
    status, job = send(script, key, tokens, prefer="respond-async")
    assert status == 202
    url = f"{script.url}/mosec/jobs/{job['id']}"
    return lambda: json.loads(fetch(url, headers={"x-api-key": key * 8}).body)["status"]


def test_a_request_without_tokens_does_not_use_the_rate(script: Service) -> None:
    assert send(script, "both", 200)[0] == 200
    assert [send(script, "both", 1)[1]["error"]["code"] for _ in range(3)] == ["key_token_limit"] * 3
    metrics = script.get("/metrics").body.decode()
    assert 'key_requests_total{key="both",result="key_token_limit"} 3' in metrics
    assert 'key_requests_total{key="both",result="accepted"} 1' in metrics


def test_jobs_are_charged_and_wait_without_delaying_those_of_other_keys(script: Service) -> None:
    first = submit(script, "small", 500)
    wait_until(lambda: first() == "succeeded", "the first job")
    assert send(script, "small", 1)[0] == 429
    waiting = [submit(script, "small", 500) for _ in range(8)]
    # Each of these leaves a debt, which the next one waits for.
    later = [submit(script, key, 1200) for key in ("quick", "quick", "quick", "other")]
    wait_until(lambda: all(status() == "succeeded" for status in later), "the jobs of other keys")
    assert [status() for status in waiting] == ["queued"] * 8
    hints = script.log_fields("jobs stay queued, because their API key has used its tokens")
    assert any("the key small " in line["hint"] for line in hints)
    assert read_metric(script.url, "mosec_gateway_tokens_total") > 4 * 1200
