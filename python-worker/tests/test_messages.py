"""Checks that logs, errors and advice name the real cause. Loads last until the expected message appears."""

import errno
import json
import os
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import pytest
from kit import ROOT, Cluster, Load, Program, Service, fetch

from mosec._hints.exceptions import describe_failed_start

pytestmark = pytest.mark.slow

SCRIPT = """
import asyncio, time
from pydantic import BaseModel
from mosec import Server, Worker

class Options(BaseModel):
    width: int = 1
    height: int = 1
    depth: int = 1

class Plain(Worker):
    def forward(self, data):
        time.sleep(0.1)
        return object() if data == "object" else data

class Waits(Worker):
    async def forward(self, data: Options):
        await asyncio.sleep(0.1)
        return 1

if __name__ == "__main__":
    server = Server()
    server.append_worker(Plain, name="plain", route="/plain", timeout=60)
    server.append_worker(Waits, name="waits", route="/waits", timeout=60)
    server.run()
"""
MODEL = {"name": "model", "worker": "timed:Model", "args": {"millis": 200}}
OPENAI = {"user-agent": "OpenAI/Python"}


@pytest.fixture(scope="module")
def cluster():
    with Cluster() as cluster:
        cluster.start_member()
        cluster.start_agent()
        cluster.start_gateway(1, "--job-store=jobs.db")
        cluster.wait_until_ready()
        yield cluster


def deploy(cluster, name, *stages, **keys):
    """Gives each stage a route with jobs."""
    routes = [{"path": f"/{name}/{stage['name']}", "stages": [stage["name"]], "jobs": True} for stage in stages]
    manifest = {"pipeline": name, "source": ROOT / "tests/support/services", "stages": stages, "routes": routes}
    cluster.deploy(manifest | {"timeout": "60s"} | keys)


def wait_for_words(cluster, command, *words, absent="\0"):
    def check():
        text = " ".join(cluster.mosectl(*command.split()).split())
        assert all(each in text for each in words) and absent not in text, text
        return True

    cluster.wait_until(check, str(words), ignore=(AssertionError,), pause=0.3)


@pytest.mark.parametrize("limit", [("--timeout", 500), ("--capacity", 1)], ids=["408", "429"])
def test_a_script_logs_an_overload_once(tmp_path, limit):
    with Service(tmp_path, SCRIPT, *limit) as service:
        with Load(*[partial(service.post, "/plain", b"1")] * 24) as load:
            service.wait_for_log("stage is overloaded, and requests are lost")
            load.wait_for_responses(3)
        [fields] = [it["fields"] for it in service.log_lines() if "overloaded" in it["fields"]["message"]]
    assert fields["stage"] == "plain" and "add replicas" in fields["hint"]


def test_the_advice_for_a_script_suits_its_workers(cluster, tmp_path):
    with Service(tmp_path, SCRIPT) as service:
        bench = f"bench -d {{}} -c 8 --duration 1s {service.url}"
        wait_for_words(cluster, f"{bench}/plain", "gain more from batches", absent="async")
        wait_for_words(cluster, f"{bench}/waits", "is async, so", absent="batches")
        assert "overloaded" not in service.output


def test_the_status_has_advice_for_each_overloaded_stage(cluster):
    deploy(cluster, "two", MODEL, MODEL | {"name": "remote", "worker": "timed:Remote"})
    with Load(*[partial(fetch, f"{cluster.url}/two/{stage}", b"1") for stage in ("model", "remote")] * 6):
        wait_for_words(cluster, "status two", "two model=2", "from batches", "two remote=2", "is async, so")


@pytest.mark.long
def test_the_advice_blames_jobs_only_while_they_are_the_load(cluster):
    deploy(cluster, "busy", MODEL)
    send = partial(fetch, f"{cluster.url}/busy/model", b"1")
    with Load(partial(send, {"prefer": "respond-async"})):
        wait_for_words(cluster, "status busy", "lower `jobs.parallel`")
        with Load(*[send] * 8):
            wait_for_words(cluster, "status busy", "Stage model limits", absent="jobs.parallel")
    cluster.mosectl("delete", "busy")


def test_a_canary_is_compared_with_the_requests_since_its_start(cluster):
    rollout = {"canary": {"replicas": 1, "weight": "50%"}, "min_healthy_time": "0s"}

    def send(count, total):
        for _ in range(count):
            assert fetch(f"{cluster.url}/new/model", b"1").status == 200
        revisions = partial(cluster.json, "rollout", "status", "new")
        cluster.wait_until(lambda: sum(it["traffic"]["requests"] for it in revisions()) == total, "counts", pause=0.2)

    deploy(cluster, "new", MODEL | {"args": {"millis": 0}}, rollout=rollout)
    send(7, total=7)
    deploy(cluster, "new", MODEL | {"args": {"millis": 1}}, rollout=rollout)
    send(10, total=17)
    rows = cluster.mosectl("rollout", "status", "new").splitlines()[1:3]
    assert sum(int(row.split()[5]) for row in rows) == 10, rows


def test_a_held_request_learns_that_its_pipeline_was_deleted(cluster, tmp_path):
    hold = tmp_path / "hold"
    (tmp_path / "held.py").write_text(f"import os, time\nwhile os.path.exists('{hold}'): time.sleep(0.1)\n{SCRIPT}")
    deploy(cluster, "held", {"name": "model", "worker": "held:Plain"}, source=tmp_path, idle_timeout="1s")
    wait_for_words(cluster, "rollout status held", "stopped")
    hold.touch()
    with ThreadPoolExecutor() as threads:
        held = threads.submit(fetch, f"{cluster.url}/held/model", b"1", OPENAI)
        wait_for_words(cluster, "rollout status held", "starting")
        cluster.mosectl("delete", "held")
        assert "/held/model was deleted" in json.loads(held.result().body)["error"]["message"]


def test_fields_keep_their_order_beside_other_pipelines_keys_and_jobs(cluster, tmp_path):
    (tmp_path / "server.py").write_text(SCRIPT)
    deploy(cluster, "other", MODEL)
    cluster.deploy(tmp_path / "server.py", "--name=order", "--route=/waits=/renamed", "--keys=required")
    document = json.loads(fetch(f"{cluster.url}/openapi/metadata.json").body)
    assert list(document["components"]["schemas"]["Options"]["properties"]) == ["width", "height", "depth"]


def test_an_encoding_error_is_explained_without_changing_the_text_of_mosec(tmp_path):
    with Service(tmp_path, SCRIPT) as service:
        text, openai = (fetch(f"{service.url}/plain", b'"object"', headers) for headers in ({}, OPENAI))
        service.wait_until(lambda: text.headers["x-request-id"] in service.output, "the cause in the log")
    assert text.body == b"encoding error: encoding error" and "`forward` has returned" in text.headers["mosec-hint"]
    assert json.loads(openai.body)["error"]["message"] == text.headers["mosec-hint"]


@pytest.mark.parametrize(
    ("path", "is_writable", "has_hint"), [("/.cache", False, True), ("/.cache", True, False), ("/data", False, False)]
)
def test_a_home_that_is_not_writable_is_named(monkeypatch, path, is_writable, has_hint):
    monkeypatch.setenv("HOME", "/")
    monkeypatch.setattr(os, "access", lambda *_: is_writable)  # root can write everywhere
    error, wrapper = PermissionError(errno.EACCES, "Permission denied", path), OSError("cannot download")
    wrapper.__cause__ = error
    for each in (wrapper, error):
        assert ("set HOME to" in describe_failed_start(each).splitlines()[-1]) == has_hint


def test_a_cache_for_model_files_that_is_not_writable_is_named(cluster, tmp_path):
    (tmp_path / "file").touch()
    files = [{"url": f"{cluster.url}/metrics", "sha256": "0" * 64}]
    script = SCRIPT.replace('name="plain"', f"model_files={files}")
    with Program(tmp_path, script, "--address=127.0.0.1", "--port=0", env={"XDG_CACHE_HOME": tmp_path / "file"}) as it:
        assert "set XDG_CACHE_HOME to a writable directory" in it.result(status=1)
