"""Sessions return to their process: across gateways, scaling and updates."""

import contextlib
import itertools
import json
import os
import re
import signal
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from http.client import HTTPException
from pathlib import Path
from typing import Any

import pytest
from kit import TIMEOUT, Cluster, Load, Response, Service, fetch, is_running, read_metric, wait_until
from support import SERVICES, SESSION_APP, ready_replicas
from websockets.sync.client import connect

KINDS = {"header": "header:Mcp-Session-Id", "field": "field:task_id", "cookie": "cookie"}
JSON = {"content-type": "application/json"}


def manifest(*kinds: str, name: str = "old", replicas: int = 2, **settings: Any) -> dict[str, Any]:
    """Returns a pipeline with a stage at `/KIND` for each kind."""
    stage = {"engine": SESSION_APP, "replicas": replicas, "env": {"NAME": name}, "spread": {"by": "node"}}
    stage |= settings.pop("stage", {})
    return {
        "pipeline": "app",
        "source": SERVICES,
        "stages": [stage | {"name": kind, "sessions": KINDS[kind]} for kind in kinds],
        "routes": [{"path": f"/{kind}", "strip": f"/{kind}", "stages": kind} for kind in kinds],
        "rollout": {"min_healthy_time": 0},
    } | settings


class Session:
    def __init__(self, url: str, kind: str) -> None:
        response = fetch(f"{url}/{kind}/begin")
        assert response.status == 200 and "mosec-replica" not in response.headers, response
        body = json.loads(response.body)
        self.kind, self.pid, self.name, self.id = kind, body["pid"], body["name"], body["task_id"]
        self.headers = {"mcp-session-id": response.headers["mcp-session-id"]} if kind != "field" else {}
        if kind == "cookie":
            self.headers["cookie"] = response.headers["set-cookie"].partition(";")[0]

    def send(self, url: str, **fields: object) -> Response:
        fields |= {"task_id": self.id} if self.kind == "field" else {}
        return fetch(f"{url}/{self.kind}/use", json.dumps(fields).encode(), JSON | self.headers)

    def check(self, *urls: str) -> bool:
        for response in map(self.send, urls):
            assert response.status == 200 and json.loads(response.body)["pid"] == self.pid, response
        return True


def is_lost(response: Response) -> bool:
    return response.status == 404 and json.loads(response.body)["error"]["code"] == "session_lost"


def one_of_each(url: str, kind: str, replicas: int = 2) -> list[Session]:
    found = {}

    def has_all() -> bool:
        session = Session(url, kind)
        found[session.pid] = session
        return len(found) == replicas

    wait_until(has_all, "each replica has a session")
    return list(found.values())


def restart_gateway(cluster: Cluster) -> None:
    cluster.kill("gateway-2")
    cluster.start_gateway(2)
    cluster.wait_until_ready()


def test_no_session_reaches_a_wrong_replica_while_stages_grow_and_a_gateway_restarts(cluster: Cluster) -> None:
    cluster.deploy(manifest(*KINDS))
    with ThreadPoolExecutor(8) as threads:
        sessions = list(threads.map(Session, cluster.urls * 500, itertools.cycle(KINDS)))
    shares = Counter(session.pid for session in sessions)
    assert len(shares) == 6 and min(shares.values()) > 80, shares

    def use_next() -> bool:
        sessions.append(sessions.pop(0))
        with contextlib.suppress(OSError, HTTPException):
            response = sessions[-1].send(cluster.urls[1])
            assert response.status == 200 or b"has not received the pipelines" in response.body, response
        return sessions[-1].check(cluster.url)

    with Load(use_next, pause=0.02):
        for kind in KINDS:
            cluster.mosectl("scale", "app", f"{kind}=3")
        restart_gateway(cluster)
        later = [session for kind in KINDS for session in one_of_each(cluster.url, kind, 3)]
    with ThreadPoolExecutor(8) as threads:
        assert all(threads.map(lambda session: session.check(cluster.urls[1]), sessions + later))


def test_an_invented_id_or_cookie_reaches_no_other_pipeline_or_stage(cluster: Cluster) -> None:
    cluster.deploy(manifest("header", "cookie", replicas=1))
    routes = [{"path": "/other/header", "strip": "/other/header"}]
    cluster.deploy(manifest("header", replicas=1, pipeline="other", routes=routes))
    own, other = Session(cluster.url, "header"), Session(f"{cluster.url}/other", "header")
    assert is_lost(other.send(cluster.url)) and is_lost(own.send(f"{cluster.url}/other"))

    name, _, valid = Session(cluster.url, "cookie").headers["cookie"].partition("=")
    stolen = [session.headers["mcp-session-id"].partition("-mosec-")[2] for session in (own, other)]
    for value in [*stolen, valid[:-8] + "0" * 8, valid[:-16] + "0" * 16, f"99{valid}"]:
        assert is_lost(fetch(f"{cluster.url}/cookie/x", headers={"cookie": f"{name}={value}"})), value
    for value in ["", "1-0-0", "é", valid * 50]:
        assert valid in fetch(f"{cluster.url}/cookie/x", headers={"cookie": f"{name}={value}"}).headers["set-cookie"]


def test_a_session_needs_a_key_once_its_route_does(cluster: Cluster) -> None:
    cluster.deploy(manifest("header", replicas=1))
    session, key = Session(cluster.url, "header"), cluster.mosectl("key", "create", "--name=app").strip()
    cluster.deploy(manifest("header", replicas=1, keys="required"))
    assert [session.send(url).status for url in cluster.urls] == [401, 401]
    session.headers["authorization"] = f"Bearer {key}"
    session.check(*cluster.urls)


def test_idle_sessions_outlast_scaling_down_a_canary_and_an_update(cluster: Cluster) -> None:
    cluster.deploy(manifest("header"))
    old = one_of_each(cluster.url, "header")
    for session in old * 2:
        assert fetch(f"{cluster.url}/header/use/{session.headers['mcp-session-id']}").status == 200
    cluster.mosectl("scale", "app", "header=1")
    wait_until(lambda: "stopping workers on" in cluster.mosectl("status"), "a replica leaves")
    assert all(session.check(*cluster.urls) for session in old)
    assert len({Session(url, "header").pid for url in cluster.urls * 10}) == 1
    cluster.mosectl("scale", "app", "header=2")
    assert {session.pid for session in one_of_each(cluster.url, "header")} == {session.pid for session in old}

    with Load(lambda: old[0].check(*cluster.urls), lambda: Session(cluster.url, "header").check(cluster.url)):
        rollout = {"canary": {"weight": "50%"}, "min_healthy_time": 0}
        cluster.deploy(manifest("header", name="new", replicas=1, rollout=rollout))
        sessions = old + one_of_each(cluster.url, "header", 3)
        cluster.mosectl("rollout", "promote", "app")
        wait_until(lambda: len(cluster.json("describe", "app")["revisions"]) == 1, "the old revision is removed")
    # This gateway never sees the old revision, and one of its nodes has no other replica.
    restart_gateway(cluster)
    assert all(session.check(*cluster.urls) for session in sessions)
    assert {Session(url, "header").name for url in cluster.urls * 5} == {"new"}

    cluster.mosectl("delete", "app")
    wait_until(lambda: not any(is_running(session.pid) for session in sessions), "a deletion ends all sessions")


def test_sessions_of_a_replaced_revision_do_not_count_for_rollouts(cluster: Cluster) -> None:
    def lists_old_process(*pipeline: str) -> bool:
        return bool(re.search(rf"draining +{pid}\b", cluster.mosectl("status", *pipeline)))

    cluster.deploy(manifest("header", replicas=1))
    old, [pid] = Session(cluster.url, "header"), ready_replicas(cluster)
    cluster.deploy(manifest("header", name="new", replicas=1))
    wait_until(lambda: len(cluster.json("describe", "app")["revisions"]) == 1, "the old revision is removed")
    wait_until(lambda: lists_old_process("app"), "the status lists the old process")
    cluster.deploy(manifest("field", replicas=1, pipeline="other"))
    assert lists_old_process() and not lists_old_process("other")
    assert re.search(rf"^app .* draining +{pid}\b", cluster.mosectl("status"), re.MULTILINE)
    for _ in range(3):
        assert fetch(f"{cluster.url}/header/x?broken={old.pid}", headers=old.headers).status == 500
        old.check(cluster.url)
    Session(cluster.url, "header").check(cluster.url)

    def traffic() -> Any:
        return next(each["traffic"] for each in cluster.status()["pipelines"] if each["name"] == "app")

    wait_until(lambda: traffic()["requests"] >= 2, "the leader has the counts")
    assert traffic() == {"requests": 2, "errors": 0, "slow": 0}


def test_errors_of_its_own_sessions_revert_an_update(cluster: Cluster, tmp_path: Path) -> None:
    cluster.deploy(manifest("header"))
    # The second replica never becomes ready, so the update cannot finish first.
    stage = {"engine": f'sh -c "mkdir {tmp_path}/first || sleep 600; echo new code; exec {SESSION_APP}"'}
    rollout = {"max_parallel": 1, "min_healthy_time": 0, "thresholds": {"max_error_rate": "10%", "min_requests": 5}}
    file = tmp_path / "update.yaml"
    file.write_text(json.dumps(manifest("header", name="new", stage=stage, rollout=rollout), default=str))
    update = cluster.start_mosectl("deploy", file)
    new = update.wait_until(lambda: (it := Session(cluster.url, "header")).name == "new" and it, "the update serves")
    for _ in range(5):
        fetch(f"{cluster.url}/header/x?broken={new.pid}", headers=new.headers)
    [command] = re.findall("to see the errors, run `mosectl (.*)`", update.result(status=1))
    assert "new code" in cluster.mosectl(*command.split())


def test_sessions_end_after_the_drain_timeout_and_with_their_node(cluster: Cluster) -> None:
    cluster.deploy(manifest("field", replicas=1, drain_timeout="1s"))
    old = Session(cluster.url, "field")
    cluster.deploy(manifest("field", name="new", replicas=1))
    wait_until(lambda: not is_running(old.pid), "the old replica has stopped")
    assert is_lost(old.send(cluster.url))
    new = Session(cluster.url, "field")
    cluster.stop("agent-1", "agent-2")
    wait_until(lambda: is_lost(new.send(cluster.url)), "the session is lost")


def test_an_old_replica_stays_only_while_it_may_have_a_session(cluster: Cluster) -> None:
    def end(session: Session) -> None:
        assert fetch(f"{cluster.url}/header/use", headers=session.headers, method="DELETE").status == 200

    cluster.deploy(manifest("header", "field", replicas=1))
    first, last = Session(cluster.url, "header"), Session(cluster.url, "header")
    without_session = json.loads(fetch(f"{cluster.url}/field/x").body)["pid"]
    cluster.deploy(manifest("header", "field", name="new", replicas=1))
    end(first)
    wait_until(lambda: not is_running(without_session), "the replica without a session has stopped")
    last.check(*cluster.urls)
    end(last)
    wait_until(lambda: not is_running(last.pid), "the replica has stopped after its last session")


def test_a_new_replica_waits_for_the_memory_of_sessions() -> None:
    with Cluster() as cluster:
        cluster.start()
        stage = {"memory": f"{cluster.status()['nodes'][0]['memory'] * 2 // 5 >> 20}MiB"}
        cluster.deploy(manifest("field", stage=stage, drain_timeout="3s"))
        old = one_of_each(cluster.url, "field")
        cluster.deploy(manifest("field", name="new", stage=stage))
        assert not all(is_running(session.pid) for session in old)
        one_of_each(cluster.url, "field")
        assert not any(is_running(session.pid) for session in old)


def test_a_busy_or_failing_replica_keeps_its_sessions(cluster: Cluster, release: Path) -> None:
    cluster.deploy(manifest("header", capacity=2, stage={"max_concurrency": 1}))
    one, other = one_of_each(cluster.url, "header")

    def wait_for_requests(count: int) -> None:
        wait_until(lambda: read_metric(cluster.url, "mosec_dispatch_in_flight_batches") == count, f"{count} requests")

    wait_for_requests(0)
    with ThreadPoolExecutor() as threads:
        slow = [threads.submit(one.send, cluster.url, until=str(release)) for _ in range(2)]
        wait_for_requests(2)
        statuses = [session.send(cluster.url).status for session in (one, other)]
        statuses.append(fetch(f"{cluster.url}/header/begin").status)
        release.touch()
    assert statuses + [each.result().status for each in slow] == [429, 200, 200, 200, 200]

    def is_ejected() -> bool:
        for url in cluster.urls * 2:
            fetch(f"{url}/header/x?broken={one.pid}")
        return any("is failing while others" in cluster.daemons[f"agent-{number}"].output for number in (1, 2))

    wait_until(is_ejected, "the replica is ejected")
    wait_for_requests(0)
    one.check(*cluster.urls)


def script(kind: str, **settings: object) -> str:
    settings |= {"num": 2, "route": f"/{kind}", "strip": f"/{kind}", "sessions": KINDS[kind]}
    return f"import mosec\nserver = mosec.Server()\nserver.append_engine({SESSION_APP!r}, **{settings})\nserver.run()"


def test_a_field_returns_in_a_url_a_body_a_websocket_or_a_job(tmp_path: Path) -> None:
    with Service(tmp_path, script("field", jobs=True)) as service:
        url = f"{service.url}/field"
        for session in one_of_each(service.url, "field"):
            for path in [f"/use/{session.id}?a=1", f"/use?task_id={session.id}&a=1"] * 2:
                response = fetch(url + path, headers={"accept-encoding": "gzip"})
                assert (response.status, json.loads(response.body)["pid"]) == (200, session.pid)
            with connect(f"ws{url.removeprefix('http')}/{session.id}", open_timeout=TIMEOUT, proxy=None) as socket:
                assert socket.recv(TIMEOUT) == "true"
            session.headers["prefer"] = "respond-async"
            for _ in range(2):
                result = f"{service.url}{session.send(service.url).headers['location']}/result"
                wait_until(lambda result=result: fetch(result).status == 200, "the job has found its session")
        task = json.loads(fetch(f"{url}/begin").body)
        assert task["status_url"] == f"/field/use/{task['task_id']}" and "-mosec-" not in task["file"]
        accepted = fetch(f"{url}/begin?accepted")
        for link in (service.url + accepted.headers["location"], url + json.loads(accepted.body)["url"]):
            assert "-mosec-" in link and fetch(link).status == 200
        endpoint = fetch(f"{url}/begin?events").body.split()[-1].decode()
        assert [fetch(url + endpoint).status for _ in range(4)] == [200] * 4


def test_a_restart_loses_the_session_and_a_reload_begins_a_new_one(tmp_path: Path) -> None:
    with Service(tmp_path, script("cookie")) as service:
        page = f"{service.url}/cookie/"
        killed, other = one_of_each(service.url, "cookie")
        assert "set-cookie" not in other.send(service.url).headers
        first = [fetch(page, headers={"user-agent": "Mozilla/5.0"}) for _ in range(4)]
        assert len({response.headers["set-cookie"] for response in first}) == 1

        os.kill(killed.pid, signal.SIGKILL)
        wait_until(lambda: is_lost(killed.send(service.url)), "the session is lost")
        one_of_each(service.url, "cookie")
        response = killed.send(service.url)
        assert is_lost(response) and "Max-Age=0" in response.headers["set-cookie"]
        reloaded = fetch(page, headers=killed.headers | {"accept": "text/html"})
        cookie = {"cookie": reloaded.headers["set-cookie"].partition(";")[0]}
        assert reloaded.status == 200 and {fetch(page, headers=cookie).body for _ in range(4)} == {reloaded.body}
        other.check(service.url)
        broken = fetch(f"{page}?broken={other.pid}", headers=other.headers | {"accept": "text/html"})
        assert broken.status == 500 and "Max-Age=0" in broken.headers["set-cookie"]


def test_a_callee_cannot_have_sessions() -> None:
    pipeline = manifest("field")
    pipeline["stages"].append({"name": "caller", "worker": "workers:Count", "calls": {"app": "field"}})
    pipeline["routes"].append({"path": "/call", "stages": "caller"})
    with Cluster() as cluster, pytest.raises(AssertionError, match="calls cannot keep a session"):
        cluster.deploy(pipeline)


@pytest.mark.long
def test_sessions_do_not_delay_the_stop_of_an_idle_pipeline(cluster: Cluster) -> None:
    cluster.deploy(manifest("cookie", idle_timeout="2s"))
    session = Session(cluster.url, "cookie")
    wait_until(lambda: not is_running(session.pid), "the pipeline stops")
    assert fetch(f"{cluster.url}/cookie/", headers=session.headers | {"accept": "text/html"}).status == 200
    assert is_lost(session.send(cluster.url))


@pytest.mark.long
def test_a_session_outlasts_the_move_of_its_replica() -> None:
    with Cluster() as cluster:
        cluster.start(agents=1)
        cluster.deploy(manifest("header"))
        sessions = one_of_each(cluster.url, "header")
        cluster.start_agent(2)
        cluster.wait_until_ready()
        with Load(*(lambda session=session: session.check(cluster.url) for session in sessions)) as load:
            assert len(cluster.json("node", "rebalance")["moves"]) == 1
            old = {session.pid for session in sessions}
            load.wait_until(lambda: Session(cluster.url, "header").pid not in old, "a session on the new node")
            load.wait_for_responses(20)
