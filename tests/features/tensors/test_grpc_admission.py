"""Calls of gRPC pass the same admission as requests of HTTP."""

import gzip
import json
import random
import shlex
import signal
import subprocess
import sys
from collections import Counter
from pathlib import Path

import grpc
import pytest
from kit import TIMEOUT, Cluster, Program, Service, fetch, fetch_text, free_address, read_metric, wait_until
from tritonclient.grpc import service_pb2 as messages
from tritonclient.grpc.service_pb2_grpc import GRPCInferenceServiceStub

SCRIPT = Path(__file__).parent / "service/admission.py"
INFER = "/inference.GRPCInferenceService/ModelInfer"
HEALTH = "/grpc.health.v1.Health/Check"
SERVING, NOT_SERVING = b"\x08\x01", b"\x08\x02"


def connect(server):
    return grpc.insecure_channel(server.url.removeprefix("http://"))


def message(model, **order):
    contents = {"bytes_contents": [json.dumps(order).encode()]}
    tensor = {"name": "order", "datatype": "BYTES", "shape": [1], "contents": contents}
    return messages.ModelInferRequest(model_name=model, inputs=[tensor])


def body(**order):
    tensor = {"name": "order", "datatype": "BYTES", "shape": [1], "data": [json.dumps(order)]}
    return json.dumps({"inputs": [tensor]}).encode()


def facts(stub, model, **options):
    return json.loads(stub.ModelInfer(message(model), **{"timeout": TIMEOUT} | options).raw_output_contents[0][4:])


def error(method, request, **options):
    with pytest.raises(grpc.RpcError) as raised:
        method(request, **{"timeout": TIMEOUT} | options)
    return f"{raised.value.code().name}: {raised.value.details()}"


def deploy(cluster, name, revision="old", **settings):
    stage = {"name": "probe", "worker": "admission:Probe", "env": {"REVISION": revision}, "timeout": "10m"}
    route = {"path": f"/v2/models/{name}", "protocol": "open_inference", "jobs": name == "open"}
    manifest = {"pipeline": name, "source": SCRIPT.parent, "stages": [stage], "routes": [route], "timeout": "10m"}
    cluster.deploy(manifest | {"max_request_size": "1MiB"} | settings)


def counted(cluster, pipeline, status):
    parts = ("mosec_gateway_requests_total{", f'pipeline="{pipeline}"', f'code="{status}"')
    lines = fetch_text(f"{cluster.url}/metrics").splitlines()
    return sum(float(line.split()[-1]) for line in lines if all(part in line for part in parts))


@pytest.fixture(scope="module")
def own():
    with Cluster() as cluster:
        cluster.start(gateways=0)
        traces = {"MOSEC_OTLP_ENDPOINT": f"http://{free_address()}"}
        cluster.start_gateway(1, "--job-store=jobs.db", "--access-log", "--compression", "--body-mib=8", env=traces)
        cluster.wait_until_ready()
        with connect(cluster) as channel:
            stub = GRPCInferenceServiceStub(channel)
            assert not stub.ServerReady(messages.ServerReadyRequest()).ready
            assert channel.unary_unary(HEALTH)(b"") == NOT_SERVING
            assert error(stub.ModelInfer, message("open")).startswith("UNIMPLEMENTED: gRPC is only served for")
        deploy(cluster, "open")
        yield cluster


@pytest.fixture
def stub(own):
    with connect(own) as channel:
        yield GRPCInferenceServiceStub(channel)


def test_keys_and_their_limits(own, stub):
    def key(name, *flags):
        return [("authorization", "Bearer " + own.mosectl("key", "create", f"--name={name}", *flags))]

    once, other = key("once", "--rate=1/h"), key("other", "--pipelines=open")
    deploy(own, "closed", keys="required", max_request_size="6MiB")
    # The gateway has no memory for two copies of this.
    large = message("closed", padding="x" * (5 << 20))
    assert "the limit is 1048576 bytes for a client without a valid API key" in error(stub.ModelInfer, large)
    assert error(stub.ModelInfer, message("closed")).startswith("UNAUTHENTICATED: an API key is required")
    assert error(stub.ModelConfig, messages.ModelConfigRequest(name="closed")).startswith("UNAUTHENTICATED")
    assert error(stub.ModelInfer, message("closed"), metadata=other).startswith("PERMISSION_DENIED")
    assert stub.ModelInfer(large, metadata=once)
    assert error(stub.ModelInfer, message("closed"), metadata=once).startswith("RESOURCE_EXHAUSTED")
    assert stub.ModelReady(messages.ModelReadyRequest(name="closed")).ready
    assert "API key" in json.loads(fetch(f"{own.url}/v2/models/closed/infer", body()).body)["error"]


@pytest.mark.parametrize("compression", grpc.Compression)
def test_the_size_is_limited_in_each_form(own, stub, compression):
    assert stub.ModelInfer(message("open", padding="x" * 900_000), compression=compression)
    # Each of these zeros has one byte in the message, and eight in an array.
    zeros = {"name": "order", "datatype": "INT64", "contents": {"int64_contents": [0] * 200_000}}
    requests = [message("open", padding="x" * size) for size in (2 << 20, 20 << 20)]
    for request in (*requests, messages.ModelInferRequest(model_name="open", inputs=[zeros])):
        text = error(stub.ModelInfer, request, compression=compression)
        assert text.startswith("RESOURCE_EXHAUSTED: request body is too large: the limit is")
    wait_until(lambda: read_metric(own.url, "mosec_gateway_body_bytes") == 0, "the memory is free")


@pytest.mark.parametrize("compression", grpc.Compression)
def test_a_large_message_is_told_the_limit_of_its_own_model(own, stub, compression):
    deploy(own, "wide", "same", max_request_size="2MiB")
    for padding in ("x" * (3 << 20), random.Random(0).randbytes(3 << 20).hex()):
        for model, expected in (
            ("open", "1048576 bytes: raise"),
            ("wide", "2097152 bytes: raise"),
            ("no", "any model"),
        ):
            assert expected in error(stub.ModelInfer, message(model, padding=padding), compression=compression)
    own.mosectl("delete", "wide")


def test_a_deadline_reaches_the_worker_and_is_no_failure_of_the_revision(own, stub, tmp_path):
    assert 0 < facts(stub, "open", timeout=100)["remaining"] < 110
    assert 110 < facts(stub, "open", timeout=9000)["remaining"] < 601
    assert error(stub.ModelInfer, message("open", hold=str(tmp_path)), timeout=0.5).startswith("DEADLINE_EXCEEDED")
    assert facts(stub, "open")
    assert counted(own, "open", 408) == 0


def test_a_cancelled_call_stops_its_worker(own, stub, tmp_path):
    before = counted(own, "open", 499)
    call = stub.ModelInfer.future(message("open", hold=str(tmp_path)))
    wait_until((tmp_path / "started").exists, "the worker has the request")
    call.cancel()
    wait_until((tmp_path / "cancelled").exists, "the worker notices")
    wait_until(lambda: counted(own, "open", 499) == before + 1, "the request is counted")


def test_a_stopped_pipeline_is_ready_and_a_call_starts_it(own, stub):
    deploy(own, "idle", idle_timeout="1s")
    wait_until(lambda: own.json("describe", "idle")["revisions"][0]["activity"] == "stopped", "the pipeline stops")
    wait_until(lambda: stub.ModelReady(messages.ModelReadyRequest(name="idle")).ready, "the model is ready")
    assert fetch(f"{own.url}/v2/models/idle/versions/1/ready").status == 200
    assert facts(stub, "idle", timeout=100)["remaining"] < 110


def test_only_requests_of_http_become_jobs(own, stub):
    assert facts(stub, "open", metadata=[("prefer", "respond-async")])
    job = fetch(f"{own.url}/v2/models/open/infer", body(), {"prefer": "respond-async"}).headers["location"]
    wait_until(lambda: b'"facts"' in fetch(f"{own.url}{job}/result").body, "the job has a result")


def test_a_canary_gets_its_share_and_its_header(own, stub):
    deploy(own, "split")
    canary = {"weight": "25%", "header": {"name": "x-canary", "value": "1"}}
    deploy(own, "split", "new", rollout={"canary": canary, "min_healthy_time": 0})
    wait_until(lambda: facts(stub, "split")["revision"] == "new", "the canary serves")
    assert {facts(stub, "split", metadata=[("x-canary", "1")])["revision"] for _ in range(8)} == {"new"}
    assert Counter(facts(stub, "split")["revision"] for _ in range(100)) == {"old": 75, "new": 25}


def phases(cluster, pipeline):
    return {it["phase"]: it for it in cluster.json("describe", pipeline)["revisions"]}


def call_together(stub, request, **options):
    for call in [stub.ModelInfer.future(request, timeout=0.5, **options) for _ in range(20)]:
        call.exception()


def test_a_canary_is_reverted_if_only_it_misses_deadlines(own, stub, tmp_path):
    deploy(own, "late")
    thresholds = {"max_error_rate": "20%", "min_requests": 20}
    deploy(own, "late", "new", rollout={"canary": {"weight": "50%"}, "min_healthy_time": 0, "thresholds": thresholds})
    wait_until(lambda: facts(stub, "late")["revision"] == "new", "the canary serves")
    for _ in range(3):
        call_together(stub, message("late", hold=str(tmp_path)))
    wait_until(lambda: facts(stub, "late")["revision"] == "new", "the canary serves again")
    wait_until(lambda: phases(own, "late")["canary"]["traffic"]["requests"] >= 2, "the leader has the counts")

    def is_reverted():
        call_together(stub, message("late", **{"hold": str(tmp_path), "except": "old"}))
        return "missed their deadline" in own.mosectl("history", "late")

    wait_until(is_reverted, "the canary fails")


def test_a_call_that_outlasts_max_p99_is_slow_without_a_response(own, stub, tmp_path):
    deploy(own, "slow")
    canary = {"weight": "0%", "header": {"name": "x-canary", "value": "1"}}
    thresholds = {"max_p99": "100ms", "min_requests": 10}
    deploy(own, "slow", "new", rollout={"canary": canary, "min_healthy_time": 0, "thresholds": thresholds})

    def is_reverted():
        call_together(stub, message("slow", hold=str(tmp_path)), metadata=[("x-canary", "1")])
        return "took longer than 100ms" in own.mosectl("history", "slow")

    wait_until(is_reverted, "the canary fails")


def test_a_model_and_a_route_of_another_pipeline_cannot_hide_each_other(own, stub):
    def deploy_plain(model):
        stage = {"name": "plain", "worker": "admission:Plain"}
        deploy(own, "plain", stages=[stage], routes=[{"path": f"/v2/models/{model}/infer"}])

    with pytest.raises(AssertionError, match="already used by pipeline open"):
        deploy_plain("open")
    deploy_plain("later")
    with pytest.raises(AssertionError, match="already used by pipeline plain"):
        deploy(own, "later")
    assert facts(stub, "open") and fetch(f"{own.url}/v2/models/later/infer", b"7").body == b"7"


def test_metrics_traces_and_the_access_log_have_each_call(own, stub):
    trace = "ab" * 16
    parent = [("traceparent", f"00-{trace}-{'cd' * 8}-01")]
    assert trace in facts(stub, "open", metadata=parent)["trace"]
    refused = message("open", status=422, text="é 100%")
    assert error(stub.ModelInfer, refused, metadata=parent) == "INVALID_ARGUMENT: é 100%"
    assert error(stub.ModelInfer, message("missing"), metadata=parent).startswith("NOT_FOUND")
    assert counted(own, "open", 422) == 1

    def logged():
        lines = own.daemons["gateway-1"].log_fields("request")
        return {(it["path"], it["pipeline"], it["status"]) for it in lines if it.get("trace_id") == trace}

    wait_until(lambda: len(logged()) == 3, "all lines are written")
    assert logged() == {(INFER, "open", 200), (INFER, "open", 422), (INFER, None, 404)}


@pytest.mark.parametrize(
    ("path", "data", "status", "text"),
    [
        ("open/infer", None, 405, "use POST"),
        ("open", b"{}", 405, "/v2/models/open/infer"),
        ("open/versions/2/ready", None, 404, "no version '2'"),
        ("open/stats", None, 404, "not supported"),
        pytest.param("missing/infer", bytes(2 << 20), 404, "unknown model 'missing'", id="unknown"),
        pytest.param("open/infer", bytes(2 << 20), 413, "1048576 bytes: raise", id="large"),
        pytest.param("open/infer", body(status=409, text="busy"), 409, "busy", id="worker"),
    ],
)
def test_errors_over_http_are_objects(own, path, data, status, text):
    response = fetch(f"{own.url}/v2/models/{path}", data)
    assert (response.status, response.headers["content-type"]) == (status, "application/json")
    assert text in json.loads(response.body)["error"]


def test_wrong_calls_are_explained_and_own_routes_keep_their_paths(tmp_path):
    with Service(tmp_path, SCRIPT) as service, connect(service) as channel:
        stub = GRPCInferenceServiceStub(channel)
        assert "use ModelInfer" in error(stub.ModelStatistics, messages.ModelStatisticsRequest())
        for path in ("/own.Service/Method", "/other.Service/Method"):
            assert error(channel.unary_unary(path), b"").startswith("UNIMPLEMENTED: gRPC is only served for")
        assert error(channel.unary_unary(INFER), b"\xff").startswith("INVALID_ARGUMENT")
        assert "exactly one" in error(channel.stream_unary(INFER), iter([b"", b""]))
        large = message("probe", padding="x" * 9999)
        assert "--compression" in error(stub.ModelInfer, large, compression=grpc.Compression.Gzip)
        assert error(stub.ModelInfer, message("probe", status=400, text="é" * 9999)).startswith("INVALID_ARGUMENT: éé")
        assert service.post("/v2/health/live", b"7").body == b"7"


def test_a_script_with_tls_checks_the_key_before_the_message(tmp_path):
    command = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -keyout key -out cert -subj /CN=a"
    subprocess.run([*command.split(), "-addext", "subjectAltName=IP:127.0.0.1"], cwd=tmp_path, check=True)
    trust, key = grpc.ssl_channel_credentials((tmp_path / "cert").read_bytes()), "k" * 32
    flags = ("--tls-cert", tmp_path / "cert", "--tls-key", tmp_path / "key")
    with (
        Service(tmp_path, SCRIPT, *flags, env={"MOSEC_KEYS": key}) as service,
        grpc.secure_channel(f"127.0.0.1:{service.port}", trust) as channel,
    ):
        assert error(channel.unary_unary(INFER), b"\xff" * (5 << 20)).startswith("UNAUTHENTICATED")
        assert facts(GRPCInferenceServiceStub(channel), "probe", metadata=[("authorization", f"Bearer {key}")])


@pytest.mark.parametrize("place", ["127.0.0.1:{port}", "unix:{socket}"])
def test_an_engine_with_only_grpc_fails_at_its_start(tmp_path, place):
    code = "import grpc, sys; s = grpc.server(None); s.add_insecure_port(sys.argv[1]); s.start()"
    command = shlex.join([sys.executable, "-c", f"{code}; s.wait_for_termination()", place])
    script = tmp_path / "engine.py"
    script.write_text(f"import mosec\nserver = mosec.Server()\nserver.append_engine({command!r})\nserver.run()\n")
    with Program(tmp_path, script, "--address", "127.0.0.1", "--port", 0) as program:
        assert "the engine offers only gRPC" in program.result(1)


def test_a_script_has_the_standard_health_check_and_names_its_compressions(tmp_path):
    with Service(tmp_path, SCRIPT) as service, connect(service) as channel:
        check = channel.unary_unary(HEALTH)
        assert check(b"") == check(b"\n\x05probe") == SERVING
        assert error(channel.unary_unary(HEALTH.replace("Check", "Watch")), b"").startswith("UNIMPLEMENTED")
        # Clients of gRPC hide this header.
        compressed = gzip.compress(message("probe").SerializeToString())
        (tmp_path / "body").write_bytes(b"\x01" + len(compressed).to_bytes(4) + compressed)
        command = ["curl", "-si", "--http2-prior-knowledge", "--data-binary", f"@{tmp_path}/body", service.url + INFER]
        command += ["-H", "content-type: application/grpc", "-H", "grpc-encoding: gzip"]
        head = subprocess.check_output(command, text=True).splitlines()
        assert {"grpc-status: 12", "grpc-accept-encoding: identity"} <= set(head)


def test_calls_that_expire_in_a_pause_leave_the_others_of_their_connection_alone(tmp_path):
    with Service(tmp_path, SCRIPT) as service, connect(service) as channel:
        infer = GRPCInferenceServiceStub(channel).ModelInfer
        infer(message("probe"), timeout=TIMEOUT)
        patient = infer.future(message("probe", hold=str(tmp_path)), timeout=TIMEOUT)
        wait_until((tmp_path / "started").exists, "the worker has the call")
        service.process.send_signal(signal.SIGSTOP)
        try:
            for _ in range(4):
                calls = [infer.future(message("probe"), timeout=0.3) for _ in range(150)]
                assert {call.code() for call in calls} == {grpc.StatusCode.DEADLINE_EXCEEDED}
        finally:
            service.process.send_signal(signal.SIGCONT)
        assert channel.unary_unary(HEALTH)(b"", timeout=TIMEOUT) == SERVING
        assert not patient.done(), patient.details()
        patient.cancel()
