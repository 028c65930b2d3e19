"""The recipes for MLflow, BentoML, Gradio and MCP work with the real servers and their clients."""

import asyncio
import contextlib
import json
import sys
import sysconfig
import uuid
from pathlib import Path
from urllib.parse import urlsplit

import bentoml
import fastmcp
import gradio_client
import httpx2
import mcp
import pytest
from kit import TIMEOUT, fetch, fetch_text
from mcp.client.streamable_http import streamable_http_client
from recipe_steps import copy_app, deploy, get, post, python_of, visit_both_replicas, write_silence

JSON = {"content-type": "application/json", "accept": "application/json, text/event-stream"}
HOST = {"host": "tools.example.com"}
GRADIO_BELOW_PREFIX = {
    "{host: demo.example.com, path: /}": "{path: /demo, strip: /demo}",
    "env: {": "env: {GRADIO_ROOT_PATH: /demo, ",
}
HELLO = {"protocolVersion": "2025-06-18", "capabilities": {}, "clientInfo": {"name": "test", "version": "1"}}


@pytest.mark.long
def test_mlflow_scores_requests_and_files(cluster):
    project = copy_app(cluster, "regression")
    cluster.run(sys.executable, "train.py", cwd=project)
    deploy(cluster, "MLflow", project)
    request = b'{"inputs": [[21]]}'
    for url in cluster.urls * 4:
        assert json.loads(fetch_text(f"{url}/invocations", request, JSON))["predictions"] == pytest.approx([42])
    (cluster.directory / "in.jsonl").write_bytes(request)
    cluster.mosectl("batch", f"{cluster.url}/invocations", "in.jsonl", "out.jsonl")
    assert "predictions" in (cluster.directory / "out.jsonl").read_text()


@pytest.mark.long
def test_bentoml_runs_ffmpeg_for_requests_tasks_and_the_playground(cluster, page):
    deploy(cluster, "BentoML", copy_app(cluster, "bento"))
    long, short = (write_silence(cluster.directory / f"{seconds}.wav", seconds) for seconds in (210, 3))
    with bentoml.SyncHTTPClient(cluster.url, timeout=TIMEOUT) as client:
        result = client.transcribe(audio=long)
    assert result["seconds"] == 210 and Path(result["program"]).is_relative_to(cluster.directory)

    def visit(url, other):
        # In BentoML 1.4.40, `submit` of this client raises an AttributeError with any server.
        task = post(f"{url}/transcribe_later/submit", files={"audio": short.read_bytes()}).json()["task_id"]
        status = f"{other}/transcribe_later/status?task_id={task}"
        cluster.wait_until(lambda: get(status)["status"] == "completed", "the end of the task")
        result = get(f"{url}/transcribe_later/get?task_id={task}")
        assert result["seconds"] == 3
        return result["pid"]

    visit_both_replicas(cluster, visit)
    page.open(f"{cluster.url}/openapi/playground/")
    page.click("Load forms")
    page.field("audio").send_keys(str(short))
    page.click("Send")
    page.find(".result", '"seconds": 3')


@pytest.mark.long
@pytest.mark.parametrize("prefix", ["", "/demo"])
def test_gradio_keeps_the_state_of_browsers_and_clients(cluster, page, prefix):
    # Browsers and clients send the address of the gateways as the host.
    changes = GRADIO_BELOW_PREFIX if prefix else {"demo.example.com": urlsplit(cluster.url).hostname}
    deploy(cluster, "Gradio and its Spaces", copy_app(cluster, "notes"), changes)
    assert fetch(f"{cluster.url}/config", headers=HOST).status == 404
    note = cluster.directory / "note.txt"
    note.write_text("hello")

    def browse(url, _other):
        # Browsers with the same address and name prefer the same replica.
        page.open("about:blank")
        page.driver.execute_cdp_cmd("Network.clearBrowserCookies", {})
        page.driver.execute_cdp_cmd("Network.setUserAgentOverride", {"userAgent": f"Mozilla/5.0 {uuid.uuid4()}"})
        page.open(url + prefix)
        word, words, pid = (page.find(f"#{name} textarea, #{name} input") for name in ("word", "words", "pid"))
        word.send_keys("a")
        for count in range(1, 7):
            page.click("Add")
            cluster.wait_until(lambda count=count: words.get_property("value") == "a" * count, f"{count} words")
        return pid.get_property("value")

    def call(url, _other):
        options = {"httpx_kwargs": {"timeout": TIMEOUT}, "download_files": cluster.directory, "verbose": False}
        with contextlib.closing(gradio_client.Client(url + prefix, analytics_enabled=False, **options)) as client:
            words, pid = [client.predict(word, api_name="/add") for word in "abcdef"][-1]
            assert words == "abcdef"
            assert Path(client.predict(gradio_client.handle_file(note), api_name="/copy")).read_text() == "hello"
        return pid

    visit_both_replicas(cluster, browse)
    visit_both_replicas(cluster, call)


def send_mcp(url, method, params, headers):
    message = {"jsonrpc": "2.0", "id": 1, "method": method, "params": params}
    return fetch(f"{url}/mcp", json.dumps(message).encode(), JSON | HOST | headers)


def test_mcp_sessions_stay_with_their_replica(cluster):
    deploy(cluster, "An MCP server", copy_app(cluster, "tools"))

    async def pids(url, mode):
        http = httpx2.AsyncClient(headers=HOST, timeout=TIMEOUT, trust_env=False)
        async with http, mcp.Client(streamable_http_client(f"{url}/mcp", http_client=http), mode=mode) as client:
            return {(await client.call_tool("pid")).structured_content["result"] for _ in range(20)}

    def visit(url, other):
        session = {"mcp-session-id": send_mcp(url, "initialize", HELLO, {}).headers["mcp-session-id"]}
        assert [send_mcp(each, "ping", {}, session).status for each in (url, other) * 5] == [200] * 10
        assert fetch(f"{other}/mcp", None, HOST | session, "DELETE").status == 200
        assert send_mcp(url, "ping", {}, session).status == 404
        [pid] = asyncio.run(pids(url, "legacy"))
        return pid

    visit_both_replicas(cluster, visit)
    assert asyncio.run(pids(cluster.url, "auto"))
    assert send_mcp(cluster.url, "initialize", HELLO, {"host": "other.example.com"}).status == 421


def test_fastmcp_calls_a_typed_worker(cluster):
    with_pydantic = {"PYTHONPATH": sysconfig.get_path("purelib")}
    cluster.deploy(copy_app(cluster, "typed"), "--requirements=typed/requirements.txt", env=with_pydantic)
    variables = {}
    exec(python_of("Offer workers as MCP tools").replace("http://127.0.0.1:8000", cluster.url), variables)

    async def count():
        async with fastmcp.Client(variables["mcp"]) as client:
            [tool] = [tool for tool in await client.list_tools() if "text" in tool.input_schema["properties"]]
            return (await client.call_tool(tool.name, {"text": "one two"})).structured_content

    assert asyncio.run(count()) == {"words": 2}
