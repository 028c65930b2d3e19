"""An app at the root, and the other paths of an app with models."""

import contextlib
import json
from pathlib import Path
from typing import Any

from kit import TIMEOUT, Cluster, Service, fetch, fetch_text
from support import SERVICES, SESSION_APP
from websockets.sync.client import connect


def app(name: str, **route: Any) -> dict[str, Any]:
    stage = {"name": "app", "engine": SESSION_APP, "env": {"NAME": name}}
    return {"pipeline": name, "source": SERVICES, "stages": [stage], "routes": [route]}


def check_root(url: str) -> None:
    for path in ["/", "/a/b", "/openapi.json", "/metrics/own", "/v1/models"]:
        assert json.loads(fetch_text(url + path))["path"] == path
    with connect(f"ws{url.removeprefix('http')}", open_timeout=TIMEOUT, proxy=None) as socket:
        assert socket.recv(TIMEOUT) == "false"
    assert fetch_text(f"{url}/healthz") == fetch_text(f"{url}/healthz?route=/") == "ok\n"
    assert "mosec_gateway" in fetch_text(f"{url}/metrics")
    assert json.loads(fetch_text(f"{url}/openapi/metadata.json"))["paths"]["/"]["summary"] == "Engine"
    assert "text/html" in fetch(f"{url}/openapi/playground/").headers["content-type"]


def test_an_app_has_the_root_of_a_script(tmp_path: Path) -> None:
    script = f"import mosec\nserver = mosec.Server()\nserver.append_engine({SESSION_APP!r}, route='/')\nserver.run()"
    with Service(tmp_path, script) as service:
        check_root(service.url)


def test_apps_keep_their_paths_on_a_cluster(cluster: Cluster) -> None:
    def reached(path: str, key: str = "none", method: str = "GET") -> str | int:
        response = fetch(cluster.url + path, None, {"authorization": f"Bearer {key}"}, method)
        return json.loads(response.body).get("name", "gateway") if response.status == 200 else response.status

    assert fetch_text(cluster.url) == "MOSEC service"
    cluster.deploy(app("root", path="/"))
    check_root(cluster.url)
    assert cluster.mosectl("health", cluster.url.removeprefix("http://")) == "ok"

    cluster.deploy(app("speech", path="/v1", models="org/voice") | {"keys": "required"})
    key = cluster.mosectl("key", "create", "--name=all")
    limited = cluster.mosectl("key", "create", "--name=limited", "--pipelines=chat")
    for path in ["/v1/audio/voices", "/v1/download/a.mp3"]:
        assert (reached(path, key), reached(path)) == ("speech", 401)
        assert reached(path, limited) in (400, 404)
    assert reached("/v1/models", key) == reached("/v1/models/org/voice", key) == "gateway"
    assert reached("/v1/audio/speech", key, "POST") == reached("/v1/messages", key, "POST") == 400

    cluster.deploy(app("chat", path="/v1", models="chat"))
    assert [reached("/v1/audio/voices", each) for each in (key, "none", limited)] == [400, 400, "chat"]
    assert reached("/") == "root"


def test_only_an_app_at_the_root_gets_paths_below_the_list_of_models(cluster: Cluster) -> None:
    def status(method: str, name: str, body: bytes | None = None) -> int:
        return fetch(f"{cluster.url}/v1/models/{name}", body, {"content-type": "application/json"}, method).status

    cluster.deploy(app("chat", path="/v1", models="chat"))
    assert (status("GET", "other"), status("POST", "other"), status("DELETE", "chat")) == (404, 405, 405)

    cluster.deploy(app("speech", path="/", models="org/voice"))
    assert status("DELETE", "org/voice") == status("GET", "other?model=org/voice") == 200
    assert status("DELETE", "chat") == status("DELETE", "org/voice?model=chat") == 405
    assert status("POST", "org/voice", b'{"model": "chat"}') == 405


def test_a_websocket_finds_the_place_that_another_gateway_has_left_free(cluster: Cluster) -> None:
    manifest = app("live", path="/")
    manifest["stages"][0] |= {"replicas": 2, "max_concurrency": 2, "spread": {"by": "node"}}
    cluster.deploy(manifest)
    first, second = (f"ws{url.removeprefix('http')}" for url in cluster.urls)
    for _ in range(3):
        with contextlib.ExitStack() as sockets:
            for url in (first, first, first, second):
                assert sockets.enter_context(connect(url, open_timeout=TIMEOUT, proxy=None)).recv(TIMEOUT) == "false"
