"""Checks what tritonclient reports if a request, a model, a worker or a node fails."""

import json
import os
import signal
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import numpy as np
import pytest
import tritonclient.http as http_api
from inference import infer, make_input
from kit import TIMEOUT, Cluster, fetch, wait_until
from service.signatures import DTYPES, signature
from tritonclient.utils import InferenceServerException

ROW = np.array([[1, 2]])
GRPC_CODES = {400: "INVALID_ARGUMENT", 404: "NOT_FOUND", 500: "INTERNAL"}


def assert_fails(call, status, *words):
    with pytest.raises(InferenceServerException) as caught:
        call()
    assert caught.value.status() in (str(status), f"StatusCode.{GRPC_CODES.get(status)}"), caught.value
    assert all(word in caught.value.message() for word in words), caught.value
    # tritonclient quotes a body that is not an error object.
    assert "exception occurred in the client" not in caught.value.message()


@pytest.mark.parametrize(
    ("arrays", "output", "words"),
    [
        ({}, "total", ["numbers"]),
        ({"numbers": ROW, "extra": ROW}, "total", ["extra", "numbers"]),
        ({"numbers": ROW.astype(np.int32)}, "total", ["numbers", "INT32", "INT64"]),
        ({"numbers": ROW[0]}, "total", ["numbers", "[2]", "[-1, -1]"]),
        ({"numbers": ROW}, "absent", ["absent", "total"]),
    ],
    ids=["missing", "unknown", "type", "shape", "output"],
)
def test_an_invalid_request_fails_alone(address, api, arrays, output, words):
    with ThreadPoolExecutor() as threads:
        valid = threads.submit(lambda: infer(api, address, "pairs", {"numbers": ROW.repeat(2, 0)}).as_numpy("total"))
        outputs = [api.InferRequestedOutput(output)]
        assert_fails(lambda: infer(api, address, "pairs", arrays, outputs=outputs), 400, *words)
        assert valid.result().tolist() == [3, 3]


@pytest.mark.parametrize("shape", [[1, 1], [1, 3], [10**6, 10**6], [2**62, 2**62], [-1, -2]], ids=str)
def test_a_shape_must_match_the_data(address, api, shape):
    tensor = make_input(api, "numbers", ROW)
    tensor.set_shape(shape)
    with api.InferenceServerClient(address) as client:
        assert_fails(lambda: client.infer("scale", [tensor]), 400, "numbers")


@pytest.mark.parametrize("fault", ["type", "fewer rows", "more rows"])
def test_a_wrong_result_fails_all_requests_of_its_call(address, api, fault):
    def ask(fault):
        return infer(api, address, "pairs", {"numbers": ROW}, parameters={"fault": fault}).as_numpy("call").tolist()

    with ThreadPoolExecutor() as threads:
        for request in [threads.submit(ask, fault) for _ in range(2)]:
            assert_fails(request.result, 500)
        assert list(threads.map(ask, ["none"] * 2)) == [[2], [2]]


@pytest.mark.parametrize(("model", "version"), [("absent", ""), ("scale", "2")])
def test_an_unknown_model_is_not_found(address, api, model, version):
    with api.InferenceServerClient(address) as client:
        assert_fails(lambda: client.infer(model, [make_input(api, "numbers", ROW)], version), 404, version or model)
        assert_fails(lambda: client.get_model_metadata(model, version), 404, version or model)
        assert_fails(lambda: client.get_model_config(model, version), 404, version or model)


def test_extensions_that_would_change_the_result_are_refused(address, api):
    inputs, shared_input = [make_input(api, "numbers", ROW)], api.InferInput("numbers", [1, 2], "INT64")
    classes, shared_output = api.InferRequestedOutput("scaled", class_count=1), api.InferRequestedOutput("scaled")
    shared_input.set_shared_memory("region", 16)
    shared_output.set_shared_memory("region", 16)
    with api.InferenceServerClient(address) as client:
        assert_fails(lambda: client.infer("scale", [shared_input]), 400, "shared")
        assert_fails(lambda: client.infer("scale", inputs, outputs=[shared_output]), 400, "shared")
        assert_fails(lambda: client.infer("scale", inputs, outputs=[classes]), 400, "classification")
        assert_fails(lambda: client.infer("scale", inputs, sequence_id=7, sequence_start=True), 400, "sequence")


@pytest.mark.parametrize("algorithm", ["gzip", "deflate"])
def test_a_compressed_body_needs_the_flag(address, algorithm):
    options = {"request_compression_algorithm": algorithm}
    assert_fails(lambda: infer(http_api, address, "scale", {"numbers": ROW}, **options), 415, "--compression", "gzip")


@pytest.mark.parametrize(("datatype", "value"), [("FP32", np.nan), ("FP64", np.inf), ("BYTES", b"\xff")])
def test_an_output_that_json_cannot_hold_needs_binary_data(address, datatype, value):
    arrays = {name: np.ones([1] * len(axes), DTYPES[kind]) for name, (kind, axes) in signature("whole", "x").items()}
    arrays[f"x_{datatype}"].fill(value)
    outputs = [http_api.InferRequestedOutput(f"y_{datatype}", binary_data=False)]
    assert_fails(lambda: infer(http_api, address, "whole", arrays, outputs=outputs), 400, f"y_{datatype}", "binary")


@pytest.mark.parametrize(("body", "status"), [(b"", 400), (b"{", 400), (b"[]", 400), (None, 405)])
def test_errors_are_objects(address, body, status):
    response = fetch(f"{address}/v2/models/scale/infer", body)
    assert (response.status, response.headers["content-type"]) == (status, "application/json")
    assert isinstance(json.loads(response.body)["error"], str)


def assert_retried(api, address, marker, kill):
    """Calls `kill` with the IDs of the worker and its parent while the worker has the request."""
    options = {"parameters": {"hang_once": str(marker)}}
    with ThreadPoolExecutor() as threads:
        request = threads.submit(lambda: infer(api, address, "scale", {"numbers": ROW}, **options).as_numpy("total"))
        kill(*map(int, wait_until(marker.read_text, "the first attempt", ignore=(OSError,)).split()))
        assert request.result(TIMEOUT).tolist() == [3]


def test_the_request_of_a_killed_worker_is_retried(address, api, tmp_path):
    assert_retried(api, address, tmp_path / "worker", lambda worker, _: os.kill(worker, signal.SIGKILL))


def test_the_request_of_a_killed_node_is_retried(api, tmp_path):
    stage = {"name": "scale", "worker": "server:Scale", "max_batch_size": 2, "timeout": "2m"}
    manifest = {
        "pipeline": "scale",
        "source": Path(__file__).parent / "service",
        "stages": [stage | {"replicas": 2, "spread": {"by": "node", "max": 1}}],
        "routes": [{"path": "/v2/models/scale", "protocol": "open_inference"}],
    }
    with Cluster() as cluster:
        cluster.start(agents=2)
        cluster.deploy(manifest)
        names = {daemon.pid: name for name, daemon in cluster.daemons.items()}
        address = cluster.addresses["gateway-1"]
        assert_retried(api, address, tmp_path / "worker", lambda _, agent: cluster.kill(names[agent]))
