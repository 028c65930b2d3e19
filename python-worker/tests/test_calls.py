"""Tests calls between stages on one machine. tests/features/calls has failures, rollouts and several nodes."""

import hashlib
import json
import re
from collections.abc import Iterator
from http.client import HTTPConnection
from pathlib import Path
from typing import Any

import pytest
from calls_service import Parts, Relay
from kit import ROOT, Program, Service, call, fetch

from mosec import Runtime, Server
from mosec.testing import TestClient

pytestmark = pytest.mark.slow

SCRIPT = Path(__file__).with_name("calls_service.py")


@pytest.fixture(scope="module")
def service(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Service]:
    with Service(tmp_path_factory.mktemp("calls"), SCRIPT) as service:
        yield service
        assert service.stop() == 0
        assert "warmup failed" not in service.output, "the example of a caller runs only in a dry run"


def run(service: Service, expression: str) -> Any:
    return call(f"{service.url}/inference", expression)


@pytest.mark.parametrize(
    ("expression", "expected"),
    [
        ("await batch({1}), await nested({1}), await nested(None)", "({1}, {1}, None)"),
        ("await collect(batch.stream([1])), await collect(nested.stream([1]))", "([[1]], [[1]])"),
        ("await typed(Point(1)), await typed({'x': 2})", "(Point(x=2), Point(x=3))"),
        ("[row['embedding'] for row in (await embed({'input': ['a', 'bb', '']}))['data']]", "[[1.0], [2.0], [0.0]]"),
        ("await parts([b'a', None, {1}, '']), await parts([])", "([b'a', {1}, ''], [])"),
        ("await parts({'stream': False}), await parts('returned')", "(['stream'], ['returned'])"),
        ("await steps([(1,), 2]), await collect(steps.stream('ab'))", "([(1,), 2], ['a', 'b'])"),
        ("await collect(parts.stream([1, 'invalid']))", "[1, ('parts', 422, 'request validation error: no')]"),
        ("await collect(batch.stream('missing'))", "[('batch', 404, {'detail': 'no'})]"),
        ("await collect(engine.stream(b'', path='/count/2?id=ä b'))", "['0 ä b', '1 ä b']"),
        ("await engine(b'', path='/bytes/2')", r"b'\x00\x01'"),
        ("len(await nested(bytes(3_000_000))), len(await parts([bytes(300_000)] * 20))", "(3000000, 20)"),
        ("[await parts([part]) async for part in parts.stream('ab')]", "[['a'], ['b']]"),
        ("await asyncio.to_thread(lambda: asyncio.run_coroutine_threadsafe(batch(1), loop).result())", "1"),
    ],
)
def test_callees_of_each_kind_respond_with_objects(service: Service, expression: str, expected: str) -> None:
    assert run(service, f"repr(({expression}))") == expected


def test_engine_gets_json_or_bytes(service: Service) -> None:
    for arguments, body, mime in [
        ("[Point(1)]", b'[{"x":1}]', "application/json"),
        ("b'a', headers={'Content-Type': 'audio/wav'}", b"a", "audio/wav"),
    ]:
        seen = run(service, f"await engine({arguments}, path='/echo?a=1')")
        assert (seen["method"], seen["path"], seen["sha256"]) == ("POST", "/echo?a=1", hashlib.sha256(body).hexdigest())
        assert [value for name, value in seen["headers"] if name == "content-type"] == [mime]


def test_callees_also_serve_clients_but_only_on_their_routes(service: Service) -> None:
    assert service.post("/batch", b"\x91\x01").body == b"\x91\x01"
    assert service.post("/parts", b'"ab"').body == service.post("/relay", b'"ab"').body == b"data: a\n\ndata: b\n\n"
    assert service.post("/v1/echo", b"{}").status == 404
    paths = json.loads(service.get("/openapi/metadata.json").body)["paths"]
    assert {path for path in paths if "post" in paths[path]} == {"/batch", "/parts", "/inference", "/relay"}


@pytest.mark.parametrize("form", ["batch(%r)", "nested(%r)", "steps([%r])"])
def test_errors_and_responses_pass_through_a_caller(service: Service, form: str) -> None:
    for item, *expected in [
        ("invalid", 422, b"request validation error: no", None),
        ("bug", 500, b"inference internal error", None),
        ("missing", 404, b'{"detail":"no"}', "1"),
        ("response", 201, b"made", "1, 2"),
    ]:
        response = service.post_json("/inference", f"await {form % item}")
        assert [response.status, response.read(), response.getheader("x-own")] == expected
        assert response.getheader("mosec-error") is None


@pytest.mark.parametrize(
    ("expression", "status", "text"),
    [
        ("await in_group(batch(1), batch('invalid'))", 422, "request validation error: no"),
        ("await typed({'x': 'a'})", 422, "at `$.x`"),
        ("await engine(b'', path='/early/read')", 413, "too large"),
        ("await batch(bytes(64 << 20))", 413, "the limit is 64 MiB"),
        ("await engine(b'', path='/bytes/99999999999')", 500, "exceeds 64 MiB"),
    ],
)
def test_failed_call_sets_the_status(service: Service, expression: str, status: int, text: str) -> None:
    response = service.post_json("/inference", expression)
    assert response.status == status and text in response.read().decode()


def test_diamond_and_long_loop_finish_with_one_slot_in_each_stage(service: Service) -> None:
    diamond = json.dumps("await asyncio.gather(nested(1), batch(2), nested(3))").encode()
    assert [json.loads(each.body) for each in service.post_all("/inference", [diamond] * 16)] == [[1, 2, 3]] * 16
    assert run(service, "[await (batch if n % 10 else nested)(n) for n in range(1000)]") == list(range(1000))


def test_fan_out_fills_batches(service: Service, tmp_path: Path) -> None:
    assert run(service, "await asyncio.gather(*map(batch, range(10_000)))") == list(range(10_000))
    (hold := tmp_path / "hold").touch()
    start = f"tasks := await start_all(map(batch, [['hold', '{hold}'], *['size'] * 640]))"
    # Calls share a socket, so the response of `parts` shows that the earlier ones have arrived.
    steps = f"({start}), await parts('ab'), Path('{hold}').unlink(), await asyncio.gather(*tasks)"
    _, *sizes = run(service, f"[{steps}][-1]")
    assert sum(sizes) / 640 > 32


def test_fan_out_leaves_room_for_other_requests_and_ends_with_its_client(service: Service) -> None:
    client = HTTPConnection("127.0.0.1", service.port)
    # The first call blocks the only slot, so the order of the later ones in the queue is visible.
    items = "[Path('fan')] * 128 + [Path('end')] * 9999"
    fan_out = f"await asyncio.gather(*(tasks := await start_all(map(nested, {items}))))"
    client.request("POST", "/inference", json.dumps(fan_out))
    assert run(service, "await engine(b'', path='/wait/fan-started')")
    assert run(service, "await asyncio.gather(nested(1), engine(b'', path='/set/fan'))") == [1, True]
    assert run(service, "await engine(b'', path='/wait/end-started')")
    client.close()
    assert run(service, "await engine(b'', path='/wait/end-closed'), await nested(2)") == [True, 2]
    assert run(service, "sum(task.cancelled() for task in tasks)") == 9999


def test_call_ends_with_its_task_its_loop_or_its_forward(service: Service) -> None:
    start = "len(tasks := await start_all([nested(Path('{0}'))])), await engine(b'', path='/wait/{0}-started')"
    closed = "await engine(b'', path='/wait/{0}-closed')"
    assert all(run(service, f"{start}, tasks[0].cancel(), {closed}".format("task")))
    assert all(run(service, start.format("forward"))) and run(service, closed.format("forward"))
    for callee in ("parts", "steps"):
        assert run(service, f"await collect({callee}.stream('endless'), 2), await {callee}('a')") == [[0, 1], ["a"]]


def test_callee_gets_the_request_id_and_only_the_trace_context(service: Service) -> None:
    trace = {"traceparent": f"00-{'1' * 32}-{'2' * 16}-01"}
    response = service.post_json("/inference", "await nested('context')", trace | {"authorization": "Bearer a"})
    request_id = response.headers["x-request-id"]
    assert json.load(response) == [request_id, trace] and "server-timing" not in response.headers
    service.wait_for_log("in a callee")
    assert any("in a callee" in line and request_id in line for line in service.output.splitlines())


def test_server_timing_has_each_stage_once(service: Service) -> None:
    def entries(path: str, data: str) -> list[tuple[str, str]]:
        header = fetch(service.url + path, json.dumps(data).encode(), {"mosec-trace": "1"}).headers["server-timing"]
        return re.findall(r'(\w+)-\d+;desc="(\w+)";dur=\d+\.\d+', header)

    found = entries("/inference", "await asyncio.gather(nested(1), nested(2))")
    assert len(found) == len(set(found))
    assert {("call", "nested"), ("call", "batch"), ("worker", "batch")} <= set(found)
    assert ("call", "parts") in entries("/relay", "ab")


@pytest.mark.parametrize(
    ("expression", "advice"),
    [
        ("batch(1)", "`await` it"),
        ("batch(1)['a']", "add `await`"),
        ("await batch(batch(1))", "add `await`"),
        ("await parts.stream('a')", "read a stream with `async for`"),
        ("await collect(parts('a'))", "handle.stream(item)"),
        ("await batch.remote(1)", "write `await handle(item)`"),
        ("await batch(1, 2)", "a call takes one item"),
        ("await batch(1, path='/a')", "are for engines, but 'batch' is a worker"),
        ("await engine({})", "a call to an engine needs a path"),
        ("await engine({}, path='/', headers={'a': 'b\\nc:d'})", "printable values in the headers ['a']"),
        ("await engine({}, path='/' * 20_000)", "at most 8192 bytes"),
        ("await loop.run_in_executor(None, batch, 1)", "outside a request"),
        ("await asyncio.to_thread(lambda: asyncio.run(batch(1)))", "in another event loop"),
        ("bool(asyncio.create_task(batch(1)))", "after `forward` has ended"),
        ("print(error_in_init)", "such as in `__init__`"),
    ],
)
def test_log_explains_mistakes(service: Service, expression: str, advice: str) -> None:
    start = len(service.output)
    service.post_json("/inference", expression).read()
    service.wait_until(lambda: advice in service.output[start:], advice)


def test_dry_run_makes_real_calls(tmp_path: Path) -> None:
    with Program(tmp_path, SCRIPT, "--dry-run") as program:
        program.result()
        messages = [line["fields"]["message"].partition("dry run result: ")[2] for line in program.log_lines()]
    of_callee, of_caller = [json.loads(message) for message in messages if message]
    assert of_callee["request"] == ["a", "b"]
    assert {"nested", "batch", "engine"} < {stage["stage"] for stage in of_caller["stage_metrics"]}


def test_call_ends_at_the_timeout_of_its_caller() -> None:
    server = Server()
    parts = Runtime(Parts)
    server.append_worker(Relay, calls={"parts": parts})
    server.append_worker(Relay, calls={"parts": parts}, route="/short", timeout=1)
    with TestClient(server, "--timeout", "2m") as client:
        with client.stream("POST", "/inference", json="endless") as response:
            assert next(response.iter_lines()) == "data: 0"
            assert client.post("/short", json="endless").status_code == 408
        assert client.post("/inference", json="a").text == "data: a\n\n"


def test_example_of_the_manual_works(tmp_path: Path) -> None:
    script = (ROOT / "docs/guides/calls.md").read_text().split("```python\n")[1].partition("```")[0]
    with Service(tmp_path, script) as service:
        assert call(f"{service.url}/inference", {"query": "red fox", "texts": ["a dog", "a fox"]}) == "a fox"
