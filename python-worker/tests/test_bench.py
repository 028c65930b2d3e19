"""`mosectl bench` with a script, a cluster, and a server that misbehaves."""

import json
import signal
import subprocess
import threading
from collections.abc import Iterator
from email import message_from_bytes
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

import pytest
from kit import Cluster, Sandbox, Service, fetch

SCRIPT = """
import time
from mosec import Runtime, Server, ValidationError, Worker

# Headers must also carry names that are not ASCII.
class Schläfer(Worker):
    def forward(self, data):
        if "seconds" not in data:
            raise ValidationError("seconds is missing")
        time.sleep(data["seconds"])
        return data

class Batch(Worker):
    def forward(self, data):
        return data

class Words(Worker):
    def forward(self, data):
        yield "first"
        time.sleep(0.05)
        yield {"usage": {"completion_tokens": data["tokens"]}}

if __name__ == "__main__":
    server = Server()
    batch = Runtime(Batch, max_batch_size=8, max_wait_time=150)
    server.register_runtime({"/sleep": [Runtime(Schläfer)], "/batch": [batch], "/words": [Runtime(Words)]})
    server.run()
"""
# Each client sends at least one request.
ONCE = ("-c", 1, "--duration", "1ms")


class Recorder(ThreadingHTTPServer):
    """Responds as the path says: /200/429 means 200 for the first request, and 429 for all others."""

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), Handler)
        self.url = f"http://127.0.0.1:{self.server_port}"
        self.requests: list[tuple[Any, bytes]] = []


class Handler(BaseHTTPRequestHandler):
    server: Recorder

    def do_POST(self) -> None:
        self.server.requests.append((self.headers, self.rfile.read(int(self.headers["content-length"]))))
        step = self.path.split("/")[: len(self.server.requests) + 1][-1]
        if step == "hang":
            self.rfile.read()
            return
        body = b"\x1b[2Jthe response"
        self.send_response_only(200 if step == "cut" else int(step))
        self.send_header("location", "/200")
        self.send_header("content-length", str(len(body) + (step == "cut")))
        self.end_headers()
        self.wfile.write(body)


@pytest.fixture
def recorder() -> Iterator[Recorder]:
    with Recorder() as server:
        threading.Thread(target=server.serve_forever, args=[0.01]).start()
        yield server
        server.shutdown()


@pytest.fixture
def user() -> Iterator[Sandbox]:
    """Has no identity."""
    with Sandbox() as sandbox:
        yield sandbox


@pytest.fixture(scope="module")
def service(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Service]:
    with Service(tmp_path_factory.mktemp("bench"), SCRIPT) as running:
        yield running


def report(user: Sandbox, *arguments: object, **options: Any) -> Any:
    return json.loads(user.run("mosectl", "bench", *arguments, "-o", "json", **options).stdout)


def error(user: Sandbox, *arguments: object, status: int = 1, **options: Any) -> str:
    result = user.run("mosectl", "bench", *arguments, status=status, **options)
    assert result.stdout == ""
    return result.stderr


def test_requests_that_outlast_a_level_are_measured(user: Sandbox, service: Service) -> None:
    flags = ["-d", '{"seconds": 0.1}', "-c", 4, "--duration", "50ms", "--max-p99", "90ms"]
    result = report(user, service.url + "/sleep", *flags, status=1)
    [level] = result["levels"]
    assert (level["requests"], level["errors"], level["first_token"], result["best"]) == (4, [], None, None)
    assert 0 < level["rate"] <= 10 and level["latency"]["p50_ms"] >= 100
    assert [part["ms"] >= 100 for part in level["timing"] if part["name"].startswith("worker")] == [True]


def test_a_script_gets_advice(user: Sandbox, service: Service) -> None:
    [advice] = report(user, service.url + "/batch", "-d", 1, "-c", 1, "--duration", "1s")["advice"]
    assert advice["stage"].startswith("Batch") and (advice["setting"], advice["value"]) == ("batching", "adaptive")
    settings = json.loads(fetch(service.url + "/batch", b"1", {"mosec-trace": "bench"}).headers["mosec-bench"])
    assert (settings["pipeline"], settings["has_rollout"], settings["stages"][0]["replicas"]) == (None, False, 1)
    assert "mosec-bench" not in fetch(service.url + "/batch", b"1", {"mosec-trace": "1"}).headers


def test_a_server_that_hides_its_metrics_hides_its_settings(user: Sandbox, tmp_path: Path) -> None:
    with Service(tmp_path, SCRIPT, "--admin", "127.0.0.1:0") as service:
        result = report(user, service.url + "/batch", "-d", 1, *ONCE)
    assert result["best"]["timing"] and "does not show its settings" in result["notes"][-1]


def test_a_sample_that_fails_is_shown_with_its_response(user: Sandbox, service: Service) -> None:
    text = error(user, service.url + "/sleep", "-d", "@-", "--duration", "1m", input='{"seconds": 0}\n\n{}\n')
    assert "line 3 of standard input got 422" in text and "seconds is missing" in text
    assert "name a sample request" in error(user, service.url + "/sleep")
    assert "sample 1 is empty" in error(user, service.url + "/sleep", "-d", "")


def test_streams_have_a_first_token_and_may_fail_after_it(user: Sandbox, service: Service) -> None:
    best = report(user, service.url + "/words", "-d", '{"tokens": 7}', *ONCE)["best"]
    assert 0 < best["first_token"]["p50_ms"] <= best["latency"]["p50_ms"]
    assert best["token_rate"] == pytest.approx(7 * best["rate"])
    assert "got an error in its stream" in error(user, service.url + "/words", "-d", "{}")


def test_files_arrive_with_their_content_and_type(user: Sandbox, recorder: Recorder, tmp_path: Path) -> None:
    image, lines = bytes(range(256)) + b"\r\n", '{"a": "é"}\r\n[1.10]\r\n'.encode("utf-16")
    for name, content in {"a.JSONL": lines, "b.png": image, ".headers": b"\xef\xbb\xbfX-Key: a:b\r\n"}.items():
        (tmp_path / name).write_bytes(content)
    flags = ["-d", "@.", "--data-binary", "@a.JSONL", "-H", "@.headers", "-c", "1,1,1", "--duration", "1ms"]
    report(user, recorder.url + "/200", *flags, cwd=tmp_path)
    headers, bodies = zip(*recorder.requests[:4], strict=True)
    assert bodies == ('{"a": "é"}'.encode(), b"[1.10]", image, lines)
    assert [it["content-type"] for it in headers[1:3]] == ["application/json", "image/png"]
    assert headers[0]["x-key"] == "a:b"


def test_each_file_of_a_directory_is_uploaded(user: Sandbox, recorder: Recorder, tmp_path: Path) -> None:
    for name in ("a.png", 'b".png'):
        (tmp_path / name).write_bytes(b"\xff\r\n")
    flags = ["--form-string", "a=@b", "-F", "c={};type=application/json", "-F", f"file=@{tmp_path}"]
    report(user, recorder.url + "/200", *flags, "-H", "Content-Type: multipart/form-data", *ONCE)
    for (headers, body), name in zip(recorder.requests[:2], ["a.png", "b%22.png"], strict=True):
        _, *parts = message_from_bytes(f"content-type: {headers['content-type']}\r\n\r\n".encode() + body).walk()
        assert [(it.get_filename(), it["content-type"], it.get_payload(decode=True)) for it in parts] == [
            (None, None, b"@b"),
            (None, "application/json", b"{}"),
            (name, "image/png", b"\xff\r\n"),
        ]


def test_a_redirect_is_not_followed(user: Sandbox, recorder: Recorder) -> None:
    text = error(user, recorder.url + "/307", "-d", 1)
    assert "location: /200" in text and "the response" in text and "\x1b" not in text
    assert len(recorder.requests) == 1


@pytest.mark.parametrize(("step", "cause"), [("429", "429"), ("cut", "disconnect")])
def test_failures_end_the_test_without_a_flood(user: Sandbox, recorder: Recorder, step: str, cause: str) -> None:
    [level] = report(user, f"{recorder.url}/200/{step}", "-d", 1, "--duration", "200ms", status=1)["levels"]
    assert (level["rate"], level["latency"], level["errors"][0]["cause"]) == (0, None, cause)
    assert level["errors"][0]["count"] == len(recorder.requests) - 1 <= 2


def test_a_server_that_hangs_times_out(user: Sandbox, recorder: Recorder) -> None:
    assert "no complete response within 50ms" in error(user, recorder.url + "/hang", "-d", 1, "--timeout", "50ms")


def test_ctrl_c_prints_the_results_so_far(user: Sandbox, recorder: Recorder) -> None:
    flags = ["-d", 1, "--duration", "1h", "--timeout", "1h"]
    bench = user.start_command("mosectl", "bench", recorder.url + "/200/200/200/hang", *flags)
    bench.wait_until(lambda: len(recorder.requests) == 4, "a request that hangs")
    assert bench.stop(signal.SIGINT) == 130
    assert "1 (interrupted)  2 " in bench.output and "Highest load" not in bench.output


def test_the_limit_of_open_files_is_raised_or_named(user: Sandbox, service: Service) -> None:
    command = f"mosectl bench {service.url}/batch -d 1 -c 96 --duration 1ms"
    user.run("sh", "-c", f"ulimit -Sn 64 && {command}")
    assert "raise `ulimit -n`" in user.run("sh", "-c", f"ulimit -n 64 && {command}", status=2).stderr


def test_https_checks_the_certificate(user: Sandbox, tmp_path: Path) -> None:
    command = "openssl req -x509 -newkey ed25519 -nodes -keyout key -out cert -subj /CN=test"
    subprocess.run([*command.split(), "-addext", "subjectAltName=IP:127.0.0.1"], cwd=tmp_path, check=True)
    cert = tmp_path / "cert"
    with Service(tmp_path, SCRIPT, "--tls-cert", cert, "--tls-key", tmp_path / "key") as service:
        request = [f"https://127.0.0.1:{service.port}/sleep", "-d", '{"seconds": 0}', *ONCE]
        assert "--cacert" in error(user, *request)
        assert report(user, *request, "--cacert", cert)["best"]
        assert report(user, *request, env={"SSL_CERT_FILE": cert})["best"]
        assert report(user, *request, "-k")["best"]


def test_a_stopped_pipeline_with_keys_starts_before_the_measurement(user: Sandbox, tmp_path: Path) -> None:
    (tmp_path / "server.py").write_text(SCRIPT)
    stage = {"name": "batch", "worker": "server:Batch", "max_batch_size": 8, "max_wait": "150ms"}
    manifest = {"pipeline": "demo", "source": tmp_path, "stages": [stage], "routes": [{"path": "/batch"}]}
    with Cluster() as cluster:
        cluster.up()
        key = cluster.json("key", "create", "--name=bench")["key"]
        cluster.deploy(manifest | {"keys": "required", "idle_timeout": "5s"})
        cluster.wait_until(lambda: cluster.status()["pipelines"][0]["activity"] == "stopped", "a stop")
        request = [cluster.url + "/batch", "-d", 1, "-c", 1, "--duration", "1s"]
        assert "send a valid key" in error(user, *request)
        result = report(user, *request, "-H", f"Authorization: Bearer {key}")
    assert "start" not in [part["name"] for part in result["best"]["timing"]]
    assert result["advice"][0]["setting"] == "batching"
