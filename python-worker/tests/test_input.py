"""Tests values as people write them: in flags, variables, arguments, routes and bodies."""

import json

import msgspec
import pydantic
import pytest
from kit import Service
from processes import max_memory

from mosec import Runtime, Server, Worker, args

SCRIPT = """
import os
from mosec import Server, Worker

class Echo(Worker):
    def forward(self, data):
        return os.getpid() if data == "pid" else data

if __name__ == "__main__":
    server = Server()
    server.append_worker(Echo, route=["/inference", "/café", "/my route", "/a/b", "/x%20y"])
    server.run()
"""


class Echo(Worker):
    def forward(self, data):
        return data


@pytest.fixture(scope="module")
def service(tmp_path_factory):
    directory = tmp_path_factory.mktemp("service")
    with Service(directory, SCRIPT) as service:
        yield service


@pytest.mark.parametrize(
    ("name", "text", "field", "expected"),
    [
        ("timeout", "30s", "timeout", 30_000),
        ("timeout", "1h30m", "timeout", 5_400_000),
        ("timeout", "30", "timeout", 30),
        ("timeout", "1e4", "timeout", 10_000),
        ("forward-grace", "2min", "forward_grace", 120_000),
        ("forward-grace", "1.6ms", "forward_grace", 2),
        ("max-request-size", "20MiB", "max_request_bytes", 20 << 20),
        ("max-request-size", "20", "max_request_bytes", 20),
        ("capacity", "1e3", "capacity", 1000),
        ("log-level", "DEBUG", "log_level", "debug"),
        ("log-level", "Warn", "log_level", "warning"),
    ],
)
@pytest.mark.filterwarnings("error")
def test_flags_and_variables_have_one_grammar(monkeypatch, name, text, field, expected):
    assert getattr(args.parse_options([f"--{name}", text]), field) == expected
    monkeypatch.setenv(f"MOSEC_{name.upper().replace('-', '_')}", text)
    assert getattr(args.parse_options([]), field) == expected


def test_an_ambiguous_value_is_reported_with_the_right_form(capsys):
    with pytest.raises(SystemExit):
        args.parse_options(["--max-request-size", "20m"])
    assert "--max-request-size: invalid value '20m': expected MiB or MB, because" in capsys.readouterr().err
    with pytest.raises(AssertionError, match="expected a time with a unit, such as 5ms or 5s, found '5'"):
        Runtime(Echo, timeout="5")
    with pytest.raises(AssertionError, match="whole milliseconds"):
        Runtime(Echo, max_wait_time="0.4ms")


def test_arguments_may_have_a_unit(monkeypatch):
    monkeypatch.setenv("MOSEC_PORT", "0")
    server = Server()
    server.append_worker(Echo, timeout="2min", max_wait_time="1s", max_memory="2Gi", batching="Adaptive", methods="get")
    server.append_engine("serve {port}", timeout="1h", start_timeout="1d")
    spec = server._spec()
    worker, engine = spec["stages"]
    assert [worker[key] for key in ("timeout", "max_wait", "max_memory")] == [120_000, 1000, 2 << 30]
    assert (worker["batching"], spec["routes"][0]["methods"]) == ("adaptive", ["GET"])
    assert (engine["timeout"], engine["engine"]["start_timeout"]) == (3_600_000, 86_400_000)


@pytest.mark.parametrize(
    ("path", "status"),
    [
        ("/caf%C3%A9", 200),
        ("/caf%c3%a9", 200),
        ("/my%20route", 200),
        ("/x%20y", 200),
        ("/a%2Fb", 404),
        ("/%69nference", 404),
        ("/caf%E9", 404),
    ],
)
def test_routes_are_found_by_their_encoded_paths(service, path, status):
    assert service.post(path, b"1")[0] == status


@pytest.mark.parametrize("depth", [99, 400])
def test_indentation_does_not_exceed_the_limit_for_responses(tmp_path, monkeypatch, depth):
    # The worst case, in which the allocator returns no memory. Otherwise, the result depends on the machine's speed.
    monkeypatch.setenv("MIMALLOC_PURGE_DELAY", "-1")
    body = b"[" * depth + b"1," * 500_000 + b"1" + b"]" * depth
    with Service(tmp_path, SCRIPT) as service:
        status, _, response = service.post("/inference", body)
        assert (status, len(response)) == (200, len(body)) and response == body
        assert max_memory(int(service.post("/inference", b'"pid"')[2])) < 300 << 20


@pytest.mark.parametrize(
    "model", [msgspec.defstruct("Result", [("value", list)]), pydantic.create_model("Result", value=(list, ...))]
)
def test_models_are_indented_up_to_the_same_limit(model):
    value = [{'a"\\': "[,: ]"}, [], {}]
    assert Echo().serialize(model(value=value)) == json.dumps({"value": value}, indent=2).encode()
    value = json.loads("[" * 99 + "1," * 500_000 + "1" + "]" * 99)
    assert len(Echo().serialize(model(value=value))) < 2_000_000
