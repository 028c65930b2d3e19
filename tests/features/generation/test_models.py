"""Several models at one base URL, with `python server.py` and on a cluster."""

import contextlib
import gzip
import hashlib
import json
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import openai
import pytest
from kit import TIMEOUT, Cluster, Load, fetch, read_metric, wait_until
from prometheus_client.parser import text_string_to_metric_families
from support import APP, SERVICES
from websockets.sync.client import connect

from examples.conftest import run_standalone

ONE, ALIAS = "Org/one:8b", 'é"\\'
MODELS = [ONE, "large", "repeat", "small", "two", ALIAS]
MAX_BYTES = 10 << 20
# Generated text that looks like the numbers of a response.
TEXT = 'it has "usage": {"prompt_tokens": 1000} in it'


class Api:
    """A gateway, as a client with one key sees it."""

    def __init__(self, url: str, key: str = "none") -> None:
        self.url = url
        self.headers = {"authorization": f"Bearer {key}"}
        self.client = openai.OpenAI(base_url=f"{url}/v1", api_key=key, max_retries=0, timeout=TIMEOUT)

    def chat(self, model: str, **options: Any) -> Any:
        return self.client.chat.completions.create(model=model, messages=[{"role": "user", "content": TEXT}], **options)

    def send(self, path: str, body: Any = None, headers: dict[str, str] | None = None) -> tuple[int, Any]:
        """Sends a request without the headers of `openai`. Returns the status and the JSON of the response."""
        response = fetch(self.url + path, body, self.headers | (headers or {}))
        return response.status, json.loads(response.body or "{}")

    def models(self) -> list[str]:
        return [each["id"] for each in self.send("/v1/models")[1]["data"]]

    def usage(self) -> Counter[tuple[str, ...]]:
        """Returns the tokens by key, kind and model, and the responses without usage by model."""
        families = text_string_to_metric_families(fetch(f"{self.url}/metrics").body.decode())
        names = ("mosec_gateway_tokens", "mosec_gateway_usage_missing")
        samples = [sample for family in families if family.name in names for sample in family.samples]
        return Counter({tuple(map(each.labels.get, sorted(each.labels))): each.value for each in samples})


def engine(name: str, models: list[str], **settings: Any) -> dict[str, Any]:
    """Returns the manifest of a pipeline with one engine."""
    stage = {"name": "engine", "engine": APP["engine"].replace("app:app", "named_engine:app"), "env": {"NAME": name}}
    stage |= settings.pop("stage", {})
    routes = [{"path": "/v1", "models": models}]
    return {"pipeline": name, "source": str(SERVICES), "stages": [stage], "routes": routes} | settings


def is_ready(url: str) -> bool:
    with contextlib.suppress(OSError):
        return fetch(url).status == 200
    return False


def create_key(cluster: Cluster, name: str, *flags: str) -> Api:
    return Api(cluster.url, cluster.mosectl("key", "create", f"--name={name}", *flags))


@pytest.fixture(scope="module")
def on_cluster(shared_cluster: Cluster) -> Api:
    """The models of services/named.py in three pipelines."""
    timeout = f"{TIMEOUT}s"
    stages = [
        {"name": "small", "worker": "named:Embed", "args": {"size": 1}, "timeout": timeout},
        {"name": "large", "worker": "named:Embed", "args": {"size": 2}, "timeout": timeout},
        {"name": "repeat", "worker": "named:Repeat", "timeout": timeout},
    ]
    routes = [
        {"path": "/v1/embeddings", "stages": "small", "models": "small", "public": True},
        {"path": "/v1/embeddings", "stages": "large", "models": "large"},
        {"path": "/v1/chat/completions", "stages": "repeat", "models": "repeat"},
    ]
    workers = {"pipeline": "workers", "source": SERVICES, "stages": stages, "routes": routes}
    one = engine("one", [ONE, ALIAS], stage={"include_usage": True})
    for manifest in [one, engine("two", ["two"], max_request_size="1MiB"), workers]:
        shared_cluster.deploy(manifest | {"keys": "required"})
    api = create_key(shared_cluster, "ann")
    assert api.models() == MODELS
    return api


@pytest.fixture(scope="module")
def standalone(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Api]:
    key, directory = "0123456789abcdef" * 2, tmp_path_factory.mktemp("named")
    with run_standalone(directory, SERVICES / "named.py", (), {"MOSEC_KEYS": f"{key} name=ann"}) as service:
        yield Api(service.url, key)


@pytest.fixture(params=["standalone", "on_cluster"])
def api(request: pytest.FixtureRequest) -> Api:
    return request.getfixturevalue(request.param)


def test_totals_equal_the_usage_of_the_responses(api: Api) -> None:
    expected = api.usage()
    stream = {"stream": True, "stream_options": {"include_usage": True}}
    for model, response in [
        (ONE, api.chat(ONE)),
        (ONE, list(api.chat(ONE, **stream))[-1]),
        (ALIAS, api.chat(ALIAS)),
        ("repeat", list(api.chat("repeat", **stream))[-1]),
        ("small", api.client.embeddings.create(model="small", input=["ab", "c"])),
    ]:
        expected["ann", "input", model] += response.usage.prompt_tokens
        expected["ann", "output", model] += getattr(response.usage, "completion_tokens", 0)
    assert [chunk.usage for chunk in api.chat("two", stream=True)] == [None]
    expected["two",] += 1
    # This engine has `include_usage`.
    chunks = [chunk.to_dict() for chunk in api.chat(ONE, stream=True)]
    assert chunks == [{"model": "one", "choices": [{"delta": {"content": TEXT}}]}]
    expected.update({("ann", "input", ONE): len(TEXT), ("ann", "output", ONE): len(TEXT.split())})
    assert api.send("/v1/messages/count_tokens", b'{"model": "two"}')[0] == 200
    assert api.send("/v1/embeddings", b'{"model": "large"}')[0] == 422
    assert api.send("/v1/embeddings", b'{"model": "unknown"}')[0] == 404
    wait_until(lambda: api.usage() == expected, f"the totals {expected}")
    assert {labels[-1] for labels in api.usage()} <= set(MODELS)


def test_the_name_selects_an_engine_or_a_worker(api: Api) -> None:
    assert [api.chat(model).model for model in (ONE, "two", ALIAS)] == ["one", "two", "one"]
    assert {chunk.model for chunk in api.chat("repeat", stream=True)} == {"repeat"}
    for model, vector in [("small", [3]), ("large", [3, 3])]:
        assert api.client.embeddings.create(model=model, input="abc").data[0].embedding == vector
    assert api.client.audio.transcriptions.create(model="two", file=("a.wav", b"RIFF")).text == "two"
    assert api.send("/v1/audio/voices?model=Org%2Fone:8b")[1]["text"] == "one"
    url = f"ws{api.url.removeprefix('http')}/v1/realtime?model=two"
    with connect(url, additional_headers=api.headers, open_timeout=TIMEOUT, proxy=None) as socket:
        assert socket.recv(TIMEOUT) == "two"
    assert fetch(f"{api.url}/healthz?route=/v1").status == 200


def test_models_are_listed(api: Api) -> None:
    assert [model.id for model in api.client.models.list()] == MODELS
    for name in (ONE, ALIAS):
        assert openai.types.Model.model_validate(api.client.models.retrieve(name).to_dict()).id == name
    assert api.send(f"/v1/models/{ONE}")[1]["id"] == ONE


def test_bodies_arrive_unchanged_if_the_name_is_at_their_end(api: Api) -> None:
    image = json.dumps({"messages": [{"model": "two", "image_url": "A" * (5 << 20)}], "model": ONE}).encode()
    part = b'--x\r\ncontent-disposition: form-data; name="%s"\r\n\r\n%s\r\n'
    form = part % (b"file", bytes(range(256)) * 4096) + part % (b"model", ONE.encode()) + b"--x--\r\n"
    for query, body, headers in [
        ("", image, {}),
        ("", form, {"content-type": "multipart/form-data; boundary=x", "expect": "100-continue"}),
        (f"?model={ONE}", gzip.compress(image), {"content-encoding": "gzip"}),
    ]:
        for content, length in [(body, str(len(body))), (iter([body[:9], body[9:]]), None)]:
            _, seen = api.send(f"/v1/upload{query}", content, headers)
            assert (seen["text"], seen["sha256"]) == ("one", hashlib.sha256(body).hexdigest())
            assert seen["headers"].get("content-length") == length
    wait_until(lambda: read_metric(api.url, "mosec_gateway_body_bytes") == 0, "the bodies are released")


def test_errors_have_the_format_of_openai(api: Api) -> None:
    with pytest.raises(openai.NotFoundError, match="/v1/models lists the models"):
        api.chat("unknown")
    for path, body, status, code, text in [
        ("/v1/chat/completions", b'{"model": "small"}', 404, "model_not_found", "use /v1/embeddings"),
        ("/v1/responses", b'{"model": "repeat"}', 404, "model_not_found", "set_default_openai_api"),
        ("/v1/chat/completions", b'{"model": "a\\"\\n"}', 404, "model_not_found", '"a\\"\\n"'),
        ("/v1/chat/completions", b"{}", 400, "model_required", "names no model"),
        ("/v1/chat/completions", b"{'model': 'two'}", 400, "model_required", "line 1 column 2"),
        ("/v1/embeddings", b'{"model": "small"}', 422, "validation", "`input`"),
        ("/v1/embeddings?model=small", None, 405, "method_not_allowed", "use POST"),
        ("/v1/models/unknown", None, 404, "model_not_found", '"unknown"'),
        ("/v1/models", b"", 405, "method_not_allowed", "use GET"),
    ]:
        found, response = api.send(path, body)
        assert (found, response["error"]["code"]) == (status, code)
        assert text in response["error"]["message"]


def test_large_bodies_and_strangers_are_rejected_before_the_upload(api: Api) -> None:
    headers = {"content-length": str(MAX_BYTES + 1), "expect": "100-continue"}
    status, response = api.send("/v1/upload", b"", headers)
    assert status == 413 and f"{MAX_BYTES} bytes" in response["error"]["message"]
    assert Api(api.url).send("/v1/upload", b"", headers | {"content-length": "9"})[0] == 401


def test_a_stranger_gets_only_the_public_model(api: Api) -> None:
    client = Api(api.url).client
    assert [model.id for model in client.models.list()] == ["small"]
    assert client.embeddings.create(model="small", input="a").data[0].embedding == [1]
    with pytest.raises(openai.AuthenticationError, match="key is not valid"):
        client.embeddings.create(model="large", input="a", extra_query={"model": "small"})
    wait_until(lambda: api.usage()["", "input", "small"] == 1, "a token without a key")


def test_keys_and_pipelines_keep_their_limits(on_cluster: Api, shared_cluster: Cluster) -> None:
    assert on_cluster.send("/v1/upload?model=two", b"A" * (2 << 20))[0] == 413
    api = create_key(shared_cluster, "bob", "--pipelines=two", "--rate=2/h")
    assert api.models() == ["small", "two"]
    for call in (api.chat, api.client.models.retrieve):
        for model in (ONE, "large"):
            with pytest.raises(openai.NotFoundError, match="does not exist"):
                call(model)
    assert api.chat("two").model == "two"
    with pytest.raises(openai.RateLimitError):
        for _ in range(2):
            api.chat("two")
    wait_until(lambda: api.usage()["bob", "input", "two"], "the tokens of the key")
    shared_cluster.mosectl("key", "delete", "bob")
    wait_until(lambda: ("bob", "input", "two") not in api.usage(), "the time series is removed with its key")


@pytest.mark.usefixtures("on_cluster")
def test_commands_show_models_and_conflicts(shared_cluster: Cluster, tmp_path: Path) -> None:
    assert "/v1/embeddings /v1/chat/completions (models large, repeat, small)" in shared_cluster.mosectl("status")
    assert sorted(name for each in shared_cluster.status()["pipelines"] for name in each["models"]) == MODELS
    assert "/v1: engine  models two" in shared_cluster.mosectl("describe", "two")
    (tmp_path / "two.yaml").write_text(json.dumps(engine("two", ["second"], keys="required")))
    plan = shared_cluster.run_mosectl("plan", "-f", tmp_path / "two.yaml")
    assert "\nmodels: second\n" in plan.stdout and 'does not list the model "two"' in plan.stderr
    for models, error in [(["large"], "already served by pipeline workers"), ([], '"/v1" is already used')]:
        (tmp_path / "three.yaml").write_text(json.dumps(engine("three", models)))
        assert error in shared_cluster.run_mosectl("deploy", tmp_path / "three.yaml", status=1).stderr


def test_an_engine_gets_models_and_its_gateway_stops_without_a_failed_request(cluster: Cluster) -> None:
    api = create_key(cluster, "ann")
    cluster.deploy(engine("old", [], pipeline="chat"))
    assert api.send("/v1/models")[1].get("text") == "old", "the engine gets /v1/models"
    with Load(*[lambda: api.chat("chat")] * 2, pause=0.01):
        rollout = {"canary": {"weight": "50%"}, "min_healthy_time": 0}
        cluster.deploy(engine("new", ["chat"], pipeline="chat", rollout=rollout))
        wait_until(lambda: {api.chat("chat").model for _ in range(4)} == {"old", "new"}, "both revisions respond")
        assert api.chat("other").model == "old"
        cluster.mosectl("rollout", "promote", "chat")
        wait_until(lambda: api.send("/v1/x?model=other")[0] == 404, "the old revision gets no requests")

    # The pipeline is open. It gets a key of its own, but none of the cluster.
    assert "authorization" not in api.send("/v1/x?model=chat")[1]["headers"]
    assert Api(api.url, "own").send("/v1/x?model=chat")[1]["headers"]["authorization"] == "Bearer own"

    def upload() -> Iterator[bytes]:
        yield b'{"model":'
        wait_until(lambda: read_metric(api.url, "mosec_gateway_uploads") == 1, "the upload has begun")
        cluster.daemons["gateway-1"].process.terminate()
        wait_until(lambda: not is_ready(api.url), "the gateway drains")
        yield b'"chat"}'

    assert api.send("/v1/x", upload())[1]["text"] == "new"


def test_stored_responses_find_their_engine(cluster: Cluster, release: Path) -> None:
    sticky = {"sticky_responses": True, "max_concurrency": 1}
    routes = [{"path": "/v1", "models": ["chat"]}, {"path": "/plain", "strip": "/plain"}]
    three = sticky | {"replicas": 3, "spread": {"by": "node"}}
    cluster.deploy(engine("old", [], pipeline="chat", routes=routes, stage=three))
    clients = [Api(url).client.responses for url in (*cluster.urls, f"{cluster.url}/plain")]

    def start_chains(replicas: int) -> list[Any]:
        """Returns a response of each replica."""
        found = {}

        def has_all() -> bool:
            for client in clients[:2]:
                response = client.create(model="chat", input="")
                found[response.model] = response
            return len(found) == replicas

        wait_until(has_all, "each replica has responded")
        return list(found.values())

    def follow(previous: Any, client: Any = clients[0]) -> Any:
        response = client.create(model="chat", input="", previous_response_id=previous.id)
        assert (response.model, response.previous_response_id) == (previous.model, previous.id)
        assert clients[1].retrieve(response.id) == response
        return response

    def queued() -> float:
        return read_metric(cluster.url, "mosec_dispatch_in_flight_batches")

    chains = start_chains(3)
    for busy in chains:
        release.unlink(missing_ok=True)
        wait_until(lambda: queued() == 0, "earlier requests have ended")
        stream = clients[0].create(model="chat", input=str(release), previous_response_id=busy.id, stream=True)
        with ThreadPoolExecutor() as threads, stream:
            waiting = threads.submit(follow, next(stream).response)
            wait_until(lambda: queued() == 2, "the request waits for its replica")
            for other in (chain for chain in chains if chain is not busy):
                follow(follow(other, clients[1]), clients[2])
            release.touch()
            waiting.result()

    rollout = {"canary": {"weight": "50%"}, "min_healthy_time": 0}
    cluster.deploy(engine("new", [], pipeline="chat", routes=routes, stage=sticky, rollout=rollout))
    for chain in start_chains(4):
        for client in clients:
            follow(chain, client)

    cluster.mosectl("rollout", "promote", "chat")
    api, path = Api(cluster.url), f"/v1/responses/{chains[0].id}"
    wait_until(lambda: "create the response again" in str(api.send(path)), "the old revision gets no requests")
    assert api.send(path)[0] == 404


@pytest.mark.long
def test_only_the_engine_of_its_model_decides_about_a_page(cluster: Cluster) -> None:
    def stopped() -> set[str]:
        found = {name: cluster.json("describe", name) for name in ("idle", "own")}
        return {name for name, each in found.items() if each["revisions"][0]["activity"] == "stopped"}

    def is_allowed(query: str) -> bool:
        response = fetch(url + query, None, origin | {"access-control-request-method": "POST"}, "OPTIONS")
        return response.status < 300 and response.headers.get("access-control-allow-origin") == "http://own"

    def post(query: str, model: str, headers: dict[str, str]) -> tuple[int, str | None]:
        response = fetch(url + query, json.dumps({"model": model}).encode(), origin | headers)
        assert response.status != 307 or response.headers["access-control-allow-origin"] == "http://own"
        return response.status, response.headers.get("location")

    url, origin, page = f"{cluster.url}/v1/x", {"origin": "http://own"}, {"sec-fetch-site": "cross-site"}
    cluster.deploy(engine("idle", ["idle"], idle_timeout="1s"))
    cluster.deploy(engine("own", ["a&b"], idle_timeout="1s"))
    wait_until(lambda: stopped() == {"idle", "own"}, "both pipelines have stopped")
    assert is_allowed("")
    assert stopped() == {"idle", "own"}

    cluster.deploy(engine("other", ["other"]))
    assert is_allowed("")
    assert post("", "a&b", page) == (307, "?model=a%26b")
    assert is_allowed("?model=a%26b")
    assert post("?model=a%26b", "a&b", page) == (200, None)
    assert "idle" in stopped()

    # The consent of one engine does not lead to another.
    for browser in [page, {"user-agent": "Mozilla/5.0"}, {"accept-language": "en"}]:
        assert post("?model=a%26b&v=1", "other", browser) == (307, "?v=1&model=other")
    assert not is_allowed("?v=1&model=other")
    for without_cors in [{}, {"sec-fetch-site": "same-origin", "accept-language": "en"}]:
        assert post("", "other", without_cors) == (200, None)
