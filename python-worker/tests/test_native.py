"""Tests the built extension: its type stubs, and services run by `python server.py`."""

import ast
import inspect
import json
import os
import signal
import subprocess
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import msgpack
import pytest
from kit import TIMEOUT, Program, Service, is_running, wait_until
from openapi_spec_validator import OpenAPIV31SpecValidator
from processes import INVALID_JSON_ERROR, run_python

import mosec
from mosec import _native as native

SERVICE = Path(__file__).with_name("native_service.py")
STUBS = Path(mosec.__file__).with_name("_native.pyi")


def write_to_terminal(request: pytest.FixtureRequest, line: str) -> None:
    plugins = request.config.pluginmanager
    with plugins.getplugin("capturemanager").global_and_fixture_disabled():
        plugins.getplugin("terminalreporter").write(line)


@pytest.fixture(scope="module")
def service(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Service]:
    with Service(tmp_path_factory.mktemp("service"), SERVICE, "--max-request-size", "100000") as running:
        workers = len(running.log_fields("worker is ready"))
        write_to_terminal(request, f" [started in {running.start_seconds:.2f} s with {workers} of 10 workers ready]")
        yield running


def parameters(function: Any) -> list[str]:
    return [name for name in inspect.signature(function).parameters if name != "self"]


def test_stubs_match_the_module() -> None:
    declared: dict[str, list[str] | None] = {}
    for node in ast.walk(ast.parse(STUBS.read_text())):
        for child in ast.iter_child_nodes(node):
            owner = f"{node.name}." if isinstance(node, ast.ClassDef) else ""
            if isinstance(child, ast.FunctionDef) and not child.name.startswith("__"):
                arguments = [*child.args.posonlyargs, *child.args.args]
                declared[owner + child.name] = [arg.arg for arg in arguments if arg.arg != "self"]
            elif isinstance(child, ast.ClassDef):
                declared[child.name] = None
            elif isinstance(child, ast.AnnAssign) and isinstance(child.target, ast.Name):
                declared[owner + child.target.id] = None

    built: dict[str, list[str] | None] = {"__version__": None}
    for name, value in vars(native).items():
        if name.startswith("__"):
            continue
        built[name] = None if isinstance(value, type | bool) else parameters(value)
        for member in vars(value) if isinstance(value, type) else ():
            if not member.startswith("__"):
                built[f"{name}.{member}"] = parameters(getattr(value, member))
    assert built == declared


def test_worker_must_be_started_by_an_agent() -> None:
    code = "from mosec import _native\n_native.Channel.attach()"
    done = run_python("-c", code, stdin=subprocess.DEVNULL)
    assert done.returncode == 1
    assert "workers must be started by a node agent" in done.stderr.splitlines()[-1], done.stderr
    with pytest.raises(TypeError):
        native.Channel()


def test_unknown_program_is_rejected() -> None:
    with pytest.raises(ValueError, match="nonsense"):
        native.run_program("nonsense", [])


def test_invalid_configuration_returns_an_exit_status() -> None:
    code = "import sys\nfrom mosec import _native\nsys.exit(_native.serve('{}', _native.StopHandle()))"
    done = run_python("-c", code)
    assert done.returncode == 1
    assert "Traceback" not in done.stderr and "panicked" not in done.stderr, done.stderr
    assert "server failed" in done.stderr and "missing field `spec`" in done.stderr, done.stderr


def test_json_requests_and_responses_match_mosec(service: Service) -> None:
    value = {"text": "ä", "numbers": [1, 2.5, None]}
    status, headers, body = service.post("/echo", json.dumps(value).encode())
    assert (status, json.loads(body)) == (200, value)
    assert headers["content-type"] == "application/json"
    assert headers["server"] == f"mosec/{native.__version__}"
    assert body == json.dumps(value, indent=2).encode(), "the format is the same as in MOSEC"

    status, headers, body = service.post("/echo", b"{")
    assert (status, body) == (400, INVALID_JSON_ERROR.encode())
    assert "content-type" not in headers
    assert service.post("/echo", b"")[0::2] == (200, b"no data provided")
    assert service.post("/nowhere", b"{}")[0::2] == (404, b"")


def test_body_larger_than_the_limit_is_rejected(service: Service) -> None:
    assert service.post("/echo", json.dumps("x" * 90_000).encode())[0] == 200
    assert service.post("/echo", json.dumps("x" * 100_000).encode())[0::2] == (413, b"request body is too large")


def test_malformed_item_does_not_affect_other_items(service: Service) -> None:
    bodies = [json.dumps({"value": value}).encode() for value in range(7)] + [b"{malformed"]
    *good, bad = service.post_all("/batch", bodies)
    assert bad[0::2] == (400, INVALID_JSON_ERROR.encode())
    for value, (status, _, body) in enumerate(good):
        assert (status, json.loads(body)) == (200, {"value": value, "batch": 7})


def test_adaptive_batch_is_sent_immediately(service: Service) -> None:
    # If the batch waited for more requests, this request would time out.
    status, _, body = service.post("/adaptive", b'{"value": 1}')
    assert (status, json.loads(body)) == (200, {"value": 1, "batch": 1})


def test_service_provides_an_openapi_document(service: Service) -> None:
    status, headers, text = service.get("/openapi/metadata.json")
    assert (status, headers["content-type"]) == (200, "application/json")
    document = json.loads(text)
    OpenAPIV31SpecValidator(document).validate()
    assert {"/", "/metrics", "/echo", "/batch", "/sizes"} <= set(document["paths"])
    response = document["paths"]["/sizes"]["post"]["responses"]["200"]
    assert response["content"] == {"text/plain": {"schema": {"type": "string"}}}


def test_errors_of_forward_are_not_shown_to_clients(service: Service) -> None:
    status, _, body = service.post("/broken", b"{}")
    assert (status, body) == (500, b"inference internal error")
    wait_until(lambda: "secret details" in service.output, "the traceback is in the log")


def test_msgpack_requests_are_decoded(service: Service) -> None:
    status, headers, body = service.post("/pack", msgpack.packb({"list": [1, "b", b"\xff"]}))
    assert status == 200
    assert msgpack.unpackb(body) == {"type": "tuple", "list": [1, "b", b"\xff"]}
    assert headers["content-type"] == "application/msgpack"
    assert service.post("/pack", b"\xc1")[0] == 400


def test_forward_is_interrupted_at_its_timeout_and_the_worker_continues(service: Service) -> None:
    def pid() -> int:
        status, _, body = service.post("/slow", b'{"seconds": 0}')
        assert status == 200
        return int(body)

    before = pid()
    for _ in range(3):
        status, _, body = service.post("/slow", b'{"seconds": 30}')
        assert status == 408
        assert body.startswith(b"mosec timeout error: forward timeout after 0.2s")
    assert pid() == before


def test_each_replica_has_its_own_id_and_environment(service: Service) -> None:
    service.wait_for_log("worker is ready", 10)
    seen: dict[int, set[tuple[str, int]]] = {}

    def both_have_responded() -> bool:
        for _, _, body in service.post_all("/replica", [b"{}"] * 8):
            replica = json.loads(body)
            assert replica["stage"].startswith("Replica_")
            seen.setdefault(replica["id"], set()).add((replica["name"], replica["pid"]))
        return len(seen) == 2

    wait_until(both_have_responded, "both replicas respond")
    assert sorted(seen) == [1, 2]
    assert [[name for name, _ in seen[number]] for number in (1, 2)] == [["first"], ["second"]], "one process each"


def test_shared_stage_uses_the_codecs_of_each_route(service: Service) -> None:
    with ThreadPoolExecutor(2) as threads:
        shared = threads.submit(service.post_all, "/shared", [b'"text"'] * 4)
        sizes = threads.submit(service.post_all, "/sizes", [b'"object"'] * 4)
    for status, headers, body in shared.result():
        assert (status, json.loads(body)) == (200, {"from": "text"})
        assert headers["content-type"] == "application/json"
    for status, headers, body in sizes.result():
        assert (status, body) == (200, b"3j of object")
        assert headers["content-type"] == "text/plain"


def test_unencodable_result_is_an_encoding_error(service: Service) -> None:
    # The result contains an object that JSON cannot represent.
    status, _, body = service.post("/shared", b'"object"')
    assert (status, body) == (500, b"encoding error: encoding error")
    assert service.post("/shared", b'"text"')[0] == 200


TWO_STAGES = """
import os, sys, time
from mosec import _native as native
from mosec import Server, Worker

class First(Worker):
    def forward(self, data):
        while not os.path.exists(data):
            time.sleep(0.01)
        return {os.getpid()}

class Second(Worker):
    def forward(self, data):
        return [[*item, os.getpid()] for item in data]

if __name__ == "__main__":
    server = Server()
    server.append_worker(First)
    server.append_worker(Second, max_batch_size=2, max_wait_time=1)
    server.run()
    print("Server.run returned")
"""


@pytest.mark.parametrize("to_group", [False, True], ids=["to the server", "to its process group, like Ctrl+C"])
@pytest.mark.parametrize("signum", [signal.SIGINT, signal.SIGTERM])
def test_server_finishes_requests_after_a_signal(
    request: pytest.FixtureRequest, tmp_path: Path, signum: signal.Signals, to_group: bool
) -> None:
    with Service(tmp_path, TWO_STAGES, "--timeout", "30000") as service, ThreadPoolExecutor(1) as threads:
        write_to_terminal(request, f" [two stages, started in {service.start_seconds:.2f} s]")
        status, _, body = service.post("/inference", json.dumps(str(tmp_path)).encode())
        workers = json.loads(body)
        assert (status, len(set(workers))) == (200, 2)
        go = tmp_path / "go"
        in_flight = threads.submit(service.post, "/inference", json.dumps(str(go)).encode())

        def is_in_flight() -> bool:
            return b"mosec_service_remaining_task 1\n" in service.get("/metrics")[2]

        wait_until(is_in_flight, "the request is in flight")
        (os.killpg if to_group else os.kill)(service.process.pid, signum)
        service.wait_for_log(f"received signum[{signum.value}], terminating server", 1)
        go.touch()
        status, _, body = in_flight.result(TIMEOUT)
        assert (status, json.loads(body)) == (200, workers)
        assert service.process.wait(TIMEOUT) == 0, service.output
        assert "Traceback" not in service.output and "KeyboardInterrupt" not in service.output, service.output
        assert service.output.count("Server.run returned") == 1
        assert not any(map(is_running, workers))


def test_warns_if_a_stage_timeout_exceeds_the_request_timeout(tmp_path: Path) -> None:
    script = TWO_STAGES.replace("append_worker(First)", "append_worker(First, timeout=30)")
    with Service(tmp_path, script, "--timeout", "300") as service:

        def warnings(part: str) -> list[dict[str, Any]]:
            lines = (line["fields"] for line in service.log_lines() if line["level"] == "WARN")
            return [fields for fields in lines if part in fields["message"]]

        (at_start,) = warnings("start with --timeout 30000 or more")
        assert (at_start["stage"], at_start["timeout"], at_start["request_timeout"]) == ("First_1", "30s", "300ms")
        status, headers, body = service.post("/inference", json.dumps(str(tmp_path / "never")).encode())
        assert (status, body) == (408, b"inference timeout")
        wait_until(lambda: warnings("request timed out") != [], "the timeout is in the log")
        (timeout,) = warnings("request timed out")
        assert timeout["request_id"] == headers["x-request-id"]
        assert (timeout["stage"], timeout["stage_timeout"], timeout["timeout"]) == ("First_1", "30s", "300ms")


def test_signal_stops_the_server_while_models_load(tmp_path: Path) -> None:
    pid_file = tmp_path / "pid"
    init = f"    def __init__(self):\n        print(os.getpid(), file=open({str(pid_file)!r}, 'w'), flush=True)\n"
    definition = f"class First(Worker):\n{init}        time.sleep(600)\n"
    with Program(tmp_path, TWO_STAGES.replace("class First(Worker):\n", definition), "--port", "0") as program:
        wait_until(lambda: pid_file.exists() and pid_file.read_text().endswith("\n"), "the worker loads")
        assert program.stop(signal.SIGINT) == 0, program.output
        assert not is_running(int(pid_file.read_text()))
        assert "Traceback" not in program.output and "KeyboardInterrupt" not in program.output, program.output
