"""Tests complete services as processes: options, start, shutdown, daemons, dry runs and reloads."""

import json
import signal
import socket
import sys
from http.client import HTTPConnection
from pathlib import Path
from typing import Any

import pytest
from kit import TIMEOUT, Program, Service, fetch, free_address, free_port, is_running, wait_until
from processes import write_script

TWO_STAGES = """
import multiprocessing, os, subprocess, sys, threading, time
from types import MappingProxyType
from mosec import Server, ValidationError, Worker, get_logger

class First(Worker):
    example = MappingProxyType({"word": "warm"})

    def forward(self, data):
        get_logger().info("a line of the service")
        # With PYTHONUNBUFFERED, each argument is a write of its own, and the log of another process can come between.
        print(f"printed by {self.worker_id}\\n", end="")
        if data["word"] == "bad":
            raise ValidationError("not this word")
        return data["word"]

class Second(Worker):
    def __init__(self):
        self.example = ["up"]
        self.own = os.environ.get("OWN")

    def forward(self, data):
        return [[word, self.own, os.environ.get("OTHER", "unset"), os.getpid()] for word in data]

if __name__ == "__main__":
    server = Server()
    server.append_worker(First, env=[{"OTHER": "first's"}])
    server.append_worker(Second, max_batch_size=4, max_wait_time=1, env=[{"OWN": "second's"}])
    server.append_worker(Second, max_batch_size=4, max_wait_time=1, route="/second")
    server.run()
    print("run returned; OTHER is", os.environ.get("OTHER", "unset"))
"""


def test_environment_variables_apply_only_to_their_process(tmp_path: Path) -> None:
    with Service(tmp_path, TWO_STAGES) as service:
        status, _, body = service.post("/inference", b'{"word": "x"}')
        assert (status, json.loads(body)[:3]) == (200, ["x", "second's", "unset"])
        status, _, body = service.post("/second", b'"y"')
        assert (status, json.loads(body)[:3]) == (200, ["y", None, "unset"])
        assert service.stop() == 0, service.output
        assert "run returned; OTHER is unset" in service.output


def test_documented_messages_are_logged(tmp_path: Path) -> None:
    with Service(tmp_path, TWO_STAGES) as service:
        service.post("/inference", b'{"word": "x"}')
        assert service.post("/inference", b'{"word": "bad"}')[0] == 422
        assert service.stop() == 0
        lines, output = service.log_lines(), service.output
    messages = [line["fields"]["message"] for line in lines]
    for stage in ("First_1", "Second_2", "Second_3"):
        warmed, connected = f"<{stage}|1> warmup successfully", f"<{stage}|1> socket connected to the node agent"
        assert messages.index(warmed) < messages.index(connected) < messages.index("http service is running")
    for message in (
        "<First_1|1> request validation error: not this word",
        "received signum[15], terminating server",
        "mosec service halted normally [0]",
        "mosec cleanup completed",
    ):
        assert messages.count(message) == 1, message
    assert output.count("printed by 1") == 3, "two requests and the example"
    (running,) = [line for line in lines if line["fields"]["message"] == "http service is running"]
    assert list(running) == ["timestamp", "level", "target", "fields"] and running["target"].startswith("mosec:")
    user_targets = [line["target"] for line in lines if line["fields"]["message"] == "a line of the service"]
    assert user_targets == ["user::server.py:forward"] * 3
    assert all(isinstance(value, str) for line in lines for value in line["fields"].values())


def test_debug_log_lines_are_text(tmp_path: Path) -> None:
    path = write_script(tmp_path, TWO_STAGES)
    with Program(tmp_path, path, "--port", "0", "--address", "127.0.0.1", "--debug") as service:
        wait_until(lambda: "http service is running addr=" in service.output, "the service is running")
        assert service.stop() == 0
        assert service.log_lines() == []
        assert " INFO mosec:" in service.output and "mosec::runner.py:" in service.output


def test_messages_below_the_log_level_are_not_logged(tmp_path: Path) -> None:
    path = write_script(tmp_path, TWO_STAGES)
    port = free_port()
    env = {"MOSEC_LOG_LEVEL": "warning", "MOSEC_PORT": str(port), "MOSEC_ADDRESS": "localhost"}
    with Program(tmp_path, path, env=env) as service:
        service.wait_until(lambda: fetch(f"127.0.0.1:{port}").status == 200, "a response", ignore=(OSError,))
        assert service.stop(signal.SIGINT) == 0
        assert service.log_lines() == [], service.output


@pytest.mark.parametrize("address", ["localhost", "::1"])
def test_address_can_be_a_host_name_or_an_ipv6_address(tmp_path: Path, address: str) -> None:
    try:
        socket.getaddrinfo(address, 0, type=socket.SOCK_STREAM)
        socket.create_server((address, 0), family=socket.AF_INET6 if ":" in address else socket.AF_INET).close()
    except OSError as error:
        pytest.skip(f"this machine has no {address}: {error}")
    with Program(tmp_path, TWO_STAGES, "--port", "0", "--address", address) as service:
        port = service.wait_for_port()
        connection = HTTPConnection(address, port, timeout=TIMEOUT)
        connection.request("POST", "/second", b'"y"')
        assert connection.getresponse().status == 200
        connection.close()
        assert service.stop() == 0


def test_port_is_free_immediately_after_shutdown(tmp_path: Path) -> None:
    host, port = free_address().split(":")
    for _ in range(2):
        with Service(tmp_path, TWO_STAGES, "--port", port, "--address", host) as service:
            fetch(f"{host}:{port}/second", b'"y"')
            assert service.stop() == 0


def test_port_is_reserved_while_models_load(tmp_path: Path) -> None:
    text = TWO_STAGES.replace("def __init__(self):\n", "def __init__(self):\n        wait_for_test()\n", 1)
    definition = f"""
def wait_for_test():
    open({str(tmp_path / "loading")!r}, "w").close()
    while not os.path.exists({str(tmp_path / "continue")!r}):
        time.sleep(0.01)
"""
    path = write_script(tmp_path, text.replace("class First", definition + "class First"))
    host, port = free_address().split(":")
    with Program(tmp_path, path, "--port", port, "--address", host) as service:
        wait_until((tmp_path / "loading").exists, "a model loads")
        with pytest.raises(OSError, match="Address already in use"):
            socket.create_server((host, int(port)))
        # The port is not open yet, so clients cannot connect before the service is ready.
        with pytest.raises(TimeoutError if sys.platform == "darwin" else ConnectionRefusedError):
            socket.create_connection((host, int(port)), 3)
        (tmp_path / "continue").touch()
        service.wait_for_log("http service is running", 1)
        assert service.stop() == 0


# Registers a daemon that exits when the test creates the file `go`.
RUN_WITH_DAEMON = """
    helper = subprocess.Popen([sys.executable, "-c", "input(); raise SystemExit({code})"], stdin=subprocess.PIPE)
    server.register_daemon("helper", helper)

    def release():
        while not os.path.exists({go!r}):
            time.sleep(0.01)
        helper.communicate(b"\\n")

    threading.Thread(target=release, daemon=True).start()
    server.run()
"""


@pytest.mark.parametrize("code", [0, 3])
def test_server_stops_when_a_daemon_exits(tmp_path: Path, code: int) -> None:
    run_with_daemon = RUN_WITH_DAEMON.format(code=code, go=str(tmp_path / "go"))
    text = TWO_STAGES.replace("    server.run()\n", run_with_daemon)
    with Service(tmp_path, text) as service:
        status, _, body = service.post("/second", b'"y"')
        assert status == 200
        (tmp_path / "go").touch()
        assert service.process.wait(TIMEOUT) == 1, service.output
        reason = f"mosec daemon [helper] exited on error code: {code}"
        assert f"terminating server [{reason}]" in service.output
        assert "run returned" not in service.output
        assert not is_running(json.loads(body)[3])


def test_running_daemon_is_not_terminated(tmp_path: Path) -> None:
    text = TWO_STAGES.replace(
        "    server = Server()\n",
        "    server = Server()\n"
        "    helper = multiprocessing.Process(target=time.sleep, args=(1000,), daemon=True)\n    helper.start()\n"
        "    server.register_daemon('helper', helper)\n",
    ).replace('print("run returned;', 'print("helper", helper.exitcode, "run returned;')
    with Service(tmp_path, text) as service:
        assert service.stop() == 0
        assert "helper None run returned" in service.output


def dry_run_results(program: Program) -> list[dict[str, Any]]:
    prefix = "dry run result: "
    messages = [line["fields"]["message"] for line in program.log_lines()]
    return [json.loads(message.removeprefix(prefix)) for message in messages if message.startswith(prefix)]


def test_dry_run_sends_examples_and_logs_a_report(tmp_path: Path) -> None:
    directory = tmp_path / "work"
    with Program(tmp_path, TWO_STAGES, "--dry-run", "--path", str(directory)) as program:
        assert program.process.wait(TIMEOUT) == 0, program.output
        first, second = dry_run_results(program)
        assert "run returned" in program.output and "http service is running" not in program.output
    assert list(first) == ["request", "result_size", "warmup_duration", "stage_metrics"]
    assert (first["request"], second["request"]) == ("mappingproxy({'word': 'warm'})", ["up"])
    assert [metrics["stage"] for metrics in first["stage_metrics"]] == ["First_1", "Second_2"]
    for metrics in first["stage_metrics"]:
        assert metrics["cpu_time_seconds"] > 0 and metrics["max_rss_bytes"] > 1024 * 1024
    assert first["result_size"] > 4 and first["warmup_duration"] > 0
    assert not directory.exists()


@pytest.mark.parametrize(
    ("change", "reason"),
    [
        (('"warm"', '"bad"'), "endpoint /inference: request validation error: not this word"),
        (('self.example = ["up"]', "raise OSError('no model')"), "OSError: no model"),
        (
            (
                "def forward(self, data):\n        return [[",
                "def forward(self, data):\n        os._exit(9)\n        [[",
            ),
            "dry run failed",
        ),
    ],
)
def test_failed_dry_run_exits_with_status_1(tmp_path: Path, change: tuple[str, str], reason: str) -> None:
    assert change[0] in TWO_STAGES
    with Program(tmp_path, TWO_STAGES.replace(*change), "--dry-run") as program:
        assert program.process.wait(TIMEOUT) == 1, program.output
        errors = [line["fields"]["message"] for line in program.log_lines() if line["level"] == "ERROR"]
        assert any(reason in message for message in errors), program.output
        assert "run returned" not in program.output


def test_dry_run_without_examples_only_starts_the_workers(tmp_path: Path) -> None:
    text = TWO_STAGES.replace('example = MappingProxyType({"word": "warm"})', "").replace('self.example = ["up"]', "")
    with Program(tmp_path, text, env={"MOSEC_DRY_RUN": "true"}) as program:
        assert program.process.wait(TIMEOUT) == 0, program.output
        assert len(program.log_fields("cannot find the example in the 1st stage worker, skip warmup")) == 2
        assert dry_run_results(program) == []


def test_reload_restarts_when_the_code_changes(tmp_path: Path) -> None:
    path = write_script(tmp_path, TWO_STAGES)
    with Program(tmp_path, path, "--port", "0", "--address", "127.0.0.1", "--reload") as service:

        def get_result(runs: int) -> list[Any]:
            port = service.wait_for_port(runs)
            return json.loads(fetch(f"127.0.0.1:{port}/second", b'"y"')[2])

        before = get_result(1)
        path.write_text("this is not Python")
        service.wait_for_log("the service exited with status 1; waiting for a change", 1)
        assert not is_running(before[3])
        path.write_text(TWO_STAGES.replace("[word, self", "[word.upper(), self"))
        after = get_result(2)
        assert (before[0], after[0]) == ("y", "Y")
        assert service.stop() == 0, service.output
        wait_until(lambda: not is_running(after[3]), "the workers have exited")


def test_reload_child_exits_when_its_parent_is_killed(tmp_path: Path) -> None:
    path = write_script(tmp_path, TWO_STAGES)
    with Program(tmp_path, path, "--port", "0", "--address", "127.0.0.1", "--reload") as service:
        port = service.wait_for_port()
        worker = json.loads(fetch(f"127.0.0.1:{port}/second", b'"y"')[2])[3]
        service.process.kill()
        service.process.wait(TIMEOUT)
        wait_until(lambda: not is_running(worker), "the workers have exited")
