"""A script can say all that a manifest can, and `mosectl manifest` converts it."""

import inspect
import json
import random
import sys
from pathlib import Path
from typing import Any

import pytest
import yaml
from configured_service import Surroundings
from kit import ROOT, Cluster, Sandbox, call
from random_settings import OF_ENGINES, OF_PIPELINES, OF_STAGES, OF_WORKERS, random_manifest, to_server
from streams import IS_LONG_RUN

from mosec import Runtime, Server, _native
from mosec._options import settings
from mosec.testing import TestClient

pytestmark = pytest.mark.slow

SCHEMA = json.loads((ROOT / "docs/manifest.schema.json").read_text())
KEYS = SCHEMA["properties"]


@pytest.fixture(autouse=True)
def _no_arguments(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys, "argv", ["pytest"])


def parameters(function: Any) -> set[str]:
    return set(inspect.signature(function).parameters) - {"self"}


def test_each_key_of_a_stage_or_route_is_a_parameter() -> None:
    stage, of_routes = KEYS["stages"]["items"], set(KEYS["routes"]["items"]["properties"])
    needs = stage["dependentRequired"] | dict.fromkeys(stage["dependentSchemas"], ["engine"])
    of_workers, of_engines = (
        {key for key in stage["properties"] if others.isdisjoint([key, *needs.get(key, ())])}
        for others in ({"engine", "image"}, {"worker"})
    )
    of_mosec = {"num", "max_wait_time", "start_method", "route"}
    assert parameters(Server.append_route) == of_routes
    of_routes.remove("timeout")  # in the other methods, it is that of the stage
    advice = "add the parameter in server.py and the field to its dataclass, and run `make reference`"
    assert parameters(Runtime) - of_mosec == of_workers, advice
    assert parameters(Server.append_worker) - of_mosec - of_routes == of_workers, advice
    of_engines -= {"engine", "args", "calls", "preload"}
    assert parameters(Server.append_engine) - of_mosec - of_routes - {"command"} == of_engines, advice
    from_other_stages = {"name", "anti_affinity", "calls"}
    with_values = {*OF_STAGES, *OF_WORKERS, *OF_ENGINES, *from_other_stages}
    assert with_values == set(stage["properties"]), "give each key values in random_settings.py"


def test_each_other_key_is_a_parameter_or_has_a_type() -> None:
    assert parameters(Server) == set(KEYS) - {"stages", "routes", "script", "script_args"} == {*OF_PIPELINES, "source"}
    rollout = KEYS["rollout"]["properties"]
    for kind, schema in [
        (settings.Rollout, KEYS["rollout"]),
        (settings.Canary, rollout["canary"]),
        (settings.Header, rollout["canary"]["properties"]["header"]),
        (settings.Thresholds, rollout["thresholds"]),
        (settings.Spread, SCHEMA["$defs"]["spread"]),
    ]:
        assert set(kind.__annotations__) == set(schema["properties"])
        assert kind.__required_keys__ == set(schema.get("required", ()))


def comparable(value: Any) -> Any:
    """Leaves out empty fields, which Rust and Python write differently, and parses `args`."""
    if isinstance(value, list):
        return [] if all(item == {} for item in value) else list(map(comparable, value))
    if not isinstance(value, dict):
        return value
    fields = {key: json.loads(item) if key == "args" else comparable(item) for key, item in value.items()}
    return {key: item for key, item in fields.items() if item or key == "CUDA_VISIBLE_DEVICES"}


def spec_of(manifest: dict[str, Any]) -> Any:
    return comparable(json.loads(_native.read_settings(json.dumps(manifest))))


def test_both_forms_give_the_same_specification() -> None:
    for seed in range(1000 if IS_LONG_RUN else 40):
        manifest = random_manifest(random.Random(seed), size=2)
        found, expected = comparable(to_server(manifest)._spec()), spec_of(manifest)
        # `mosectl` adds the name, the source and the keys. The next test covers them.
        for key in expected.keys() - {"name", "source", "keys"} - ({"rollout"} - manifest.keys()):
            assert found[key] == expected[key], f"seed {seed}: {key}"


@pytest.mark.parametrize("seed", range(30 if IS_LONG_RUN else 3))
def test_the_printed_manifest_has_the_settings_of_the_script(seed: int) -> None:
    manifest = random_manifest(random.Random(seed), size=8, share=0.5 if seed else 1)
    with Sandbox(env={"PYTHONPATH": Path(__file__).parent}) as sandbox:
        script = sandbox.directory / "server.py"
        script.write_text(f"from random_settings import to_server\nto_server({manifest!a}).run()")
        printed = yaml.safe_load(sandbox.run("mosectl", "manifest", script).stdout)
    assert spec_of(printed) == spec_of(manifest | {"script": "server.py"})


SCRIPT = """
import pathlib, sys
sys.path.append(str(pathlib.Path(__file__).parents[1] / "library"))
import msgspec, words
from mosec import Done, Server, StepWorker, Worker

class Request(msgspec.Struct):
    name: str

class Greet(Worker):
    def __init__(self, end, **others):
        self.end = end

    def forward(self, data: Request) -> str:
        return f"{words.HELLO} {sys.argv[1]} {data.name}{self.end}"

class Steps(StepWorker):
    def start(self, data):
        return data

    def step(self, states):
        return [Done(state) for state in states]

if __name__ == "__main__":
    server = Server(pipeline="greet", source="..", timeout="2m", idle_timeout="1h", capacity=5, keys="required")
    args = {"end": "\\U0001f600", "others": [None, 1e-7, 2**70, "no"]}
    server.append_worker(Greet, args=args, max_replicas=2, public=True)
    server.append_worker(Steps, max_batch_size=4, route="/steps")
    server.run()
"""


@pytest.mark.long
def test_deploying_the_printed_manifest_is_no_change(tmp_path: Path) -> None:
    script, manifest = tmp_path / "app/server.py", tmp_path / "app/pipeline.yaml"
    for path, text in [(script, SCRIPT), (tmp_path / "library/words.py", "HELLO = 'hello'")]:
        path.parent.mkdir()
        path.write_text(text)
    flags = ["--route=/greet", "--", "dear", "--capacity", "7"]
    with Cluster() as cluster:
        cluster.up()
        cluster.deploy(script, *flags)
        cluster.run("sh", "-c", 'mosectl manifest "$@" > "$0"', manifest, script.parent, *flags)
        assert "source: ..\n" in manifest.read_text().replace('"', "") and "capacity: 7\n" in manifest.read_text()
        plan = cluster.json("plan", manifest)
        assert (plan["pipeline"], plan["changes"], plan["changed"]) == ("greet", [], False)
        assert "no changes" in cluster.mosectl("deploy", script, "--if-changed", *flags)

        manifest.write_text(manifest.read_text().replace("dear", "old"))
        cluster.deploy(manifest)
        assert call(f"{cluster.url}/greet", {"name": "Ada"}) == "hello old Ada\U0001f600"

        script.write_text(SCRIPT.replace('"required"', '"none"'))
        assert "- keys: required" in cluster.mosectl("plan", script, *flags)
        printed = cluster.mosectl("manifest", script, "--name=other", "--keys=required", "--in-place")
        assert {"pipeline: other", "keys: required", "  in_place: true"} <= set(printed.splitlines())


def test_a_script_for_a_cluster_runs_alone() -> None:
    server = Server(timeout="2m", max_request_size="1KiB", idle_timeout="1s", keys="required", rollout={"canary": {}})
    first = server.append_worker(Surroundings, name="a", max_replicas=4, node_selector={"zone": "none"})
    server.append_worker(Surroundings, name="b", anti_affinity="a", spread={"by": "zone", "max": 1})
    server.append_route("/first", [first], methods=["PUT"])
    with TestClient(server) as client:
        assert [name for name, *_ in client.post("/inference", json=[]).json()] == ["a", "b"]
        assert [name for name, *_ in client.request("PUT", "/first", json=[]).json()] == ["a"]
        assert client.post("/inference", json=["a" * 1024]).status_code == 413


def test_a_service_that_requires_keys_does_not_listen_without_them() -> None:
    code = "import mosec; s = mosec.Server(keys='required'); s.append_engine('false {port}'); s.run()"
    with Sandbox() as sandbox:
        done = sandbox.run("python", "-c", code, "--address=127.0.0.1", "--port=0", status=1)
    assert "pass --keys-file, or set MOSEC_KEYS" in done.stderr


def test_flags_override_variables_which_override_the_script(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys, "argv", ["server.py", "--capacity=1024"])
    monkeypatch.setenv("MOSEC_CAPACITY", "2")
    monkeypatch.setenv("MOSEC_MAX_REQUEST_SIZE", "3")
    server = Server(capacity=1, max_request_size="1GiB", timeout="9s")
    server.append_worker(Surroundings)
    server.append_worker(Surroundings, timeout=60)
    spec = server._spec()
    assert (spec["capacity"], spec["max_request_bytes"], spec["timeout"]) == (1024, 3, 9000)
    assert spec["stages"][0]["timeout"] == 9000


@pytest.mark.parametrize(
    ("mistake", "message"),
    [
        (lambda _: Server(idle_timeout=600), "idle_timeout: expected a.*found the number 600"),
        (lambda _: Server(max_start_wait="1m"), "add `idle_timeout`"),
        (lambda _: Server(rollout={"canary": {"wieght": "5%"}}), 'rollout.canary.wieght: .*did you mean "weight"'),
        (lambda _: Server(priority=float("nan")), "priority: expected .* found nan"),
        (lambda _: Runtime(Surroundings, num=1, replicas=2), "num=1 and replicas=2 are one setting"),
        (lambda _: Runtime(Surroundings, max_wait_time=5, max_wait="6ms"), "are one setting"),
        (lambda _: Runtime(Surroundings, name="a", num=3, max_replicas=2), "stage a: max_replicas: expected 3"),
        (lambda server: server.append_engine("a {port}", max_replicas=2), "set `max_concurrency`"),
        (lambda server: server.append_worker(Surroundings, anti_affinity="frist"), 'did you mean "first"'),
        (lambda server: server.append_route("/inference", [Runtime(Surroundings)]), "already in use"),
        (lambda server: server.append_route("/a", ["first"]), "expected mosec.Runtime objects, found 'first'"),
        (lambda server: server.append_route("/a", [Runtime(Surroundings)], strip="/a"), "only applies to routes with"),
    ],
)
def test_mistakes_name_the_setting(mistake: Any, message: str) -> None:
    server = Server()
    server.append_worker(Surroundings, name="first")
    with pytest.raises((AssertionError, TypeError, ValueError), match=message):
        mistake(server)
        server._spec()
