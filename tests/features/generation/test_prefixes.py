"""`affinity: prefix` with two agents and two gateways, and the figures about cached tokens."""

import json
import random
import uuid
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from counting_model import CountingModel
from kit import Cluster, Load, fetch, read_metric, wait_until
from kit.console import LINK, ConsoleApi
from support import APP, PIPELINE, Stream, deploy, llama_stage

ENGINE = {"name": "llm", "engine": "python usage_engine.py {port}", "spread": {"by": "node"}}
CACHED = "mosec_gateway_cached_tokens_total"


def text(name: object, tokens: int = 500) -> str:
    """Returns a text that is the same for the same name. Each of its tokens has four bytes."""
    return "".join(f" {number}" for number in random.Random(str(name)).choices(range(100, 1000), k=tokens))


def chat(system: str, *turns: str, **fields: object) -> bytes:
    messages = [{"role": "system", "content": system}, *({"role": "user", "content": turn} for turn in turns)]
    return json.dumps({"messages": messages, "model": "count", **fields}).encode()


def post(url: str, body: bytes, path: str = "/v1/chat/completions") -> Any:
    response = fetch(url + path, body, {"content-type": "application/json"})
    assert response.status == 200, response
    return json.loads(response.body)


def deploy_model(cluster: Cluster, stage: dict[str, Any], **route: object) -> None:
    """Deploys a new revision, for which the gateways know no prefixes."""
    routes = [{"path": "/v1", "stages": [stage["name"]], "models": ["count"], **route}]
    deploy(cluster, stage, revision=uuid.uuid4().hex, routes=routes)


@pytest.fixture(scope="module")
def shared_cluster() -> Iterator[Cluster]:
    with Cluster() as cluster:
        cluster.start_member()
        for number in (1, 2):
            cluster.start_agent(number)
            cluster.start_gateway(number, f"--job-store={cluster.directory / 'jobs.db'}")
        cluster.wait_until_ready()
        yield cluster


@pytest.fixture
def four_replicas(shared_cluster: Cluster) -> Cluster:
    deploy_model(shared_cluster, ENGINE | {"replicas": 4, "affinity": "prefix"}, jobs=True)
    return shared_cluster


def locate_tenants(url: str, tenants: range = range(48)) -> list[int]:
    """Begins a new conversation with the system prompt of each tenant. Returns the process IDs of the replicas."""
    return [post(url, chat(text(tenant), f"{random.random()}?"))["pid"] for tenant in tenants]


def test_gateways_agree_on_an_even_division_of_tenants(four_replicas: Cluster) -> None:
    first, second = four_replicas.urls
    # The order of the first requests makes no difference.
    locate_tenants(first)
    locate_tenants(second, range(47, -1, -1))
    locate_tenants(first)
    replicas = locate_tenants(first)
    assert locate_tenants(second) == replicas
    tenants = sorted(Counter(replicas).values())
    # A node also counts the keys that it has received before they moved to the other, so its replicas tolerate more.
    assert len(tenants) == 4 and tenants[-1] <= 15, tenants


def test_a_job_reaches_the_replica_of_its_prefix(four_replicas: Cluster) -> None:
    def run_job(tenant: int) -> int:
        headers = {"content-type": "application/json", "prefer": "respond-async"}
        accepted = fetch(f"{four_replicas.url}/v1/chat/completions", chat(text(tenant), "Later?"), headers)
        assert accepted.status == 202, accepted
        url = f"{four_replicas.url}{accepted.headers['location']}/result"
        wait_until(lambda: fetch(url).status == 200, "the result of the job")
        return int(json.loads(fetch(url).body)["pid"])

    for url in 2 * four_replicas.urls:
        replicas = locate_tenants(url)
    assert [run_job(tenant) for tenant in range(8)] == replicas[:8]


def test_calls_with_the_same_prefix_reach_the_same_replica(shared_cluster: Cluster) -> None:
    caller = {"name": "ask", "worker": "workers:Ask", "calls": {"llm": "llm"}}
    routes = [{"path": "/v1/chat/completions", "stages": ["ask"]}]
    deploy(shared_cluster, caller, ENGINE | {"replicas": 4, "affinity": "prefix"}, routes=routes)
    for _ in range(3):
        replicas = locate_tenants(shared_cluster.url)
    assert locate_tenants(shared_cluster.url, range(47, -1, -1)) == replicas[::-1]
    assert len(set(replicas)) == 4


def test_conversations_with_a_long_common_context_spread_and_stay(four_replicas: Cluster) -> None:
    context, tools = text("context", 18_000), [{"type": "function", "function": {"name": "search"}}]

    def locate(url: str, *later_turns: str) -> list[int]:
        bodies = (chat(context, f"Task {number}", *later_turns, tools=tools) for number in range(24))
        return [post(url, body)["pid"] for body in bodies]

    for url in 2 * four_replicas.urls:
        replicas = locate(url)
    assert len(set(replicas)) == 4
    # The fields after the messages are now far from the start of the body.
    assert locate(four_replicas.url, text("file", 80_000)) == replicas


@pytest.mark.parametrize("affinity", ["prefix", "prompt"])
def test_requests_with_one_key_do_not_overload_a_replica(shared_cluster: Cluster, release: Path, affinity: str) -> None:
    deploy(shared_cluster, APP | {"replicas": 2, "spread": {"by": "node"}, "affinity": affinity})
    history = [{"role": "user", "content": text("template")}, {"role": "assistant", "content": "Yes."}]
    # `prefix` sees one conversation that grows, and so no fork.
    streams = [Stream(shared_cluster.url, "app", 1, release, history * (1 + turn)) for turn in range(40)]
    assert 20 < max(Counter(stream.replica for stream in streams).values()) <= 32
    release.touch()
    for stream in streams:
        stream.finish()


def test_llama_finds_system_prompts_in_its_cache(shared_cluster: Cluster, tmp_path: Path) -> None:
    CountingModel().write_gguf(tmp_path / "count.gguf")
    deploy_model(shared_cluster, llama_stage(tmp_path / "count.gguf") | {"replicas": 2, "affinity": "prefix"})
    url = shared_cluster.url
    before = read_metric(url, CACHED, required=False)
    bodies = [chat(text(number % 8, 200), text(number + 8, 2), max_tokens=1) for number in range(80)]
    usages = [post(url, body)["usage"] for body in bodies]
    cached = sum(usage["prompt_tokens_details"]["cached_tokens"] for usage in usages)
    # If both replicas got each prompt, it would be less than 80 %.
    assert cached >= 0.8 * sum(usage["prompt_tokens"] for usage in usages)

    request = {"model": "count", "max_tokens": 1, "max_output_tokens": 1}
    usage = post(url, json.dumps(request | {"instructions": text(0, 200), "input": " 1"}).encode(), "/v1/responses")
    of_response = usage["usage"]["input_tokens_details"]["cached_tokens"]
    messages = {"system": text(1, 200), "messages": [{"role": "user", "content": " 1"}]}
    of_message = post(url, json.dumps(request | messages).encode(), "/v1/messages")["usage"]["cache_read_input_tokens"]
    assert min(of_response, of_message) >= 200
    total = before + cached + of_response + of_message
    wait_until(lambda: read_metric(url, CACHED) == total, "the metric has the cached tokens of all three APIs")


def test_the_status_suggests_the_setting_until_it_is_used(shared_cluster: Cluster) -> None:
    def serving_revision() -> Any:
        revisions = shared_cluster.status()["pipelines"]
        return next(it for it in revisions if it["name"] == PIPELINE and it["phase"] == "serving")

    def revision_with_load() -> Any:
        revision = serving_revision()
        return revision if revision["load"] and revision["load"]["rate"] >= 2 else None

    for settings, suggested in [({}, "prefix"), ({"affinity": "prefix"}, None)]:
        deploy_model(shared_cluster, ENGINE | {"replicas": 2} | settings)
        with Load(lambda: post(shared_cluster.url, chat("Be brief.", "Why?"))):
            revision = wait_until(revision_with_load, "the status has the load")
        assert revision["load"]["cached_tokens"] / revision["load"]["input_tokens"] == pytest.approx(0.3, abs=0.05)
        assert (revision["advice"] or {}).get("value") == suggested


def test_the_console_has_the_share_of_cached_tokens(shared_cluster: Cluster) -> None:
    deploy_model(shared_cluster, ENGINE)
    process = shared_cluster.start_mosectl("console")
    process.wait_until(lambda: LINK.search(process.output), "the link of the console")
    console = ConsoleApi(process.output)
    with Load(lambda: post(shared_cluster.url, chat("Be brief.", "Why?"))):
        wait_until(
            lambda: pytest.approx(30, abs=3) in console.call(f"pipelines/{PIPELINE}/samples")["cached_percent"],
            "the chart shows 30 %",
        )
