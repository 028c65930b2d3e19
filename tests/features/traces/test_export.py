"""The settings of the exporter, receivers that fail, and the end of a process."""

import ssl
import subprocess

import pytest
from kit import Cluster, Program, Service, call, free_address
from kit.otlp import Receiver
from opentelemetry.proto.collector.trace.v1.trace_service_pb2 import ExportTraceServiceResponse
from traces.support import CALLER_PATHS, SCRIPT, post

ECHO = """
from mosec import Server, Worker

class Echo(Worker):
    def forward(self, data, ctx):
        return ctx.traceparent

if __name__ == "__main__":
    server = Server()
    server.append_worker(Echo, name="echo")
    server.run()
"""
ONLY_AT_EXIT = {"OTEL_BSP_SCHEDULE_DELAY": 3_600_000}
CREDENTIALS = {"OTEL_EXPORTER_OTLP_HEADERS": "authorization=Bearer%20private"}


@pytest.fixture
def receiver():
    with Receiver() as receiver:
        yield receiver


def test_script_and_workers_send_their_last_spans_at_exit(tmp_path, receiver):
    with Service(tmp_path, SCRIPT, env=receiver.env | ONLY_AT_EXIT) as service:
        trace, _ = post(f"{service.url}/caller")
        assert not receiver.spans and service.stop() == 0
    receiver.wait_for(trace, "POST /caller", *CALLER_PATHS)


def test_local_cluster_shows_the_wait_for_a_start(tmp_path, receiver):
    (tmp_path / "server.py").write_text(ECHO.replace("Server()", "Server(idle_timeout='1s')"))
    with Cluster(env={"OTEL_BSP_SCHEDULE_DELAY": 50}) as cluster:
        cluster.up(f"--otlp-endpoint={receiver.url}/v1/traces")
        cluster.deploy(tmp_path / "server.py", "--name=echo")
        cluster.wait_until(lambda: not cluster.status()["pipelines"][0]["replicas"], "the stop of the pipeline")
        receiver.wait_for(post(f"{cluster.url}/inference")[0], "POST /inference", "start", "echo worker")


def test_settings_for_the_own_spans_of_a_script_turn_nothing_on(tmp_path, receiver):
    env = {"OTEL_EXPORTER_OTLP_ENDPOINT": receiver.url}
    with Service(tmp_path, ECHO, "--otlp-endpoint", receiver.url, env=env) as service:
        assert call(f"{service.url}/inference", 1) is None and service.stop() == 0
        assert "set MOSEC_OTLP_ENDPOINT" in service.output and not receiver.requests


def test_https_with_the_variables_of_opentelemetry(tmp_path):
    command = "openssl req -x509 -newkey ed25519 -nodes -keyout key -out cert -subj /CN=receiver"
    subprocess.run([*command.split(), "-addext", "subjectAltName=IP:127.0.0.1"], cwd=tmp_path, check=True)
    tls = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    tls.load_cert_chain(tmp_path / "cert", tmp_path / "key")
    env = CREDENTIALS | {
        "OTEL_EXPORTER_OTLP_CERTIFICATE": tmp_path / "cert",
        "OTEL_EXPORTER_OTLP_COMPRESSION": "gzip",
        "OTEL_EXPORTER_OTLP_PROTOCOL": "grpc",  # only for user code
        "OTEL_SERVICE_NAME": "shop",
        "OTEL_RESOURCE_ATTRIBUTES": "team=search, place = S%C3%A3o%20Paulo%2C+1",
        "OTEL_TRACES_SAMPLER": "parentbased_always_off",
    }
    with Receiver(tls) as receiver:
        with Service(tmp_path, ECHO, env=receiver.env | CREDENTIALS) as service:
            post(f"{service.url}/inference")
            assert "certificate" in service.wait_for_log("cannot send traces")[0]["problem"] and not receiver.requests
        (tmp_path / "output").unlink()
        with Service(tmp_path, ECHO, env=receiver.env | env) as service:
            assert call(f"{service.url}/inference", 1).endswith("-00")
            (root,) = receiver.wait_for(post(f"{service.url}/inference")[0], "POST /inference")
    assert (root.attributes["service.name"], root.attributes["team"]) == ("shop", "search")
    assert root.attributes["place"] == "São Paulo,+1"
    assert receiver.requests[0].items() >= {"authorization": "Bearer private", "content-encoding": "gzip"}.items()


def test_rejections_are_logged_once_without_the_credentials(tmp_path, receiver):
    receiver.status = 401
    with Service(tmp_path, ECHO, env=receiver.env | CREDENTIALS) as service:
        service.wait_until(lambda: post(f"{service.url}/inference") and len(receiver.requests) > 2, "three exports")
        receiver.status = 200
        receiver.wait_for(post(f"{service.url}/inference")[0], "POST /inference")
        (warning,) = service.log_fields("cannot send traces")
        assert "OTEL_EXPORTER_OTLP_HEADERS" in warning["problem"] and "private" not in service.output


def test_partial_success_is_logged_unless_it_is_empty(tmp_path, receiver):
    receiver.response = ExportTraceServiceResponse(partial_success={}).SerializeToString()
    with Service(tmp_path, ECHO, env=receiver.env) as service:
        service.wait_until(lambda: post(f"{service.url}/inference") and len(receiver.requests) > 1, "two exports")
        rejection = {"rejected_spans": 2, "error_message": "too old"}
        receiver.response = ExportTraceServiceResponse(partial_success=rejection).SerializeToString()
        post(f"{service.url}/inference")
        assert "rejected 2 spans: too old" in service.wait_for_log("cannot send traces")[0]["problem"]


def test_exporter_none_turns_traces_off(tmp_path, receiver):
    with Service(tmp_path, ECHO, env=receiver.env | {"OTEL_TRACES_EXPORTER": "None"}) as service:
        assert call(f"{service.url}/inference", 1) is None and service.stop() == 0
    assert not receiver.requests


def test_receiver_that_hangs_stops_neither_requests_nor_the_exit(tmp_path, receiver):
    receiver.responds.clear()
    env = receiver.env | {"OTEL_BSP_MAX_QUEUE_SIZE": 8, "OTEL_EXPORTER_OTLP_TIMEOUT": 3_600_000}
    with Service(tmp_path, ECHO, env=env) as service:
        for _ in range(20):
            post(f"{service.url}/inference")
        assert service.stop() == 0
        assert "queue full" in service.output and "has not accepted the last spans" in service.output


def test_missing_receiver_is_logged(tmp_path):
    env = {"MOSEC_OTLP_ENDPOINT": f"http://{free_address()}", "OTEL_BSP_SCHEDULE_DELAY": 50}
    with Service(tmp_path, ECHO, env=env) as service:
        post(f"{service.url}/inference")
        assert "refused" in service.wait_for_log("cannot send traces")[0]["problem"]


def test_invalid_url_stops_the_start(tmp_path):
    with Program(tmp_path, ECHO, "--port=0", env={"MOSEC_OTLP_ENDPOINT": "localhost:4318"}) as program:
        assert "invalid MOSEC_OTLP_ENDPOINT" in program.result(1)
