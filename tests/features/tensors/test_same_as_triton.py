"""Sends the same requests to this project and to Triton."""

import json
import os

import grpc
import numpy as np
import pytest
import tritonclient.grpc as grpc_api
import tritonclient.http as http_api
from inference import exact, head, infer, make_input, random_array
from kit import TIMEOUT, fetch
from kit.triton import Triton
from service.signatures import BATCH_SIZES, DTYPES, signature
from tritonclient.grpc import service_pb2, service_pb2_grpc

SEEDS = range(300 if "MOSEC_TEST_LONG" in os.environ else 15)
MIRROR = """
import triton_python_backend_utils as backend

def mirror(tensor):
    return backend.Tensor("y" + tensor.name()[1:], tensor.as_numpy()[..., ::-1].copy())

class TritonPythonModel:
    def execute(self, requests):
        return [backend.InferenceResponse([mirror(each) for each in request.inputs()]) for request in requests]
"""


@pytest.fixture(scope="module")
def triton(needs_triton):
    with Triton() as triton:
        for model, size in BATCH_SIZES.items():
            triton.add_model(model, MIRROR, signature(model, "x"), signature(model, "y"), size)
        triton.start()
        yield triton


def send_raw(api):
    def send(address, model, arrays, outputs, seed):
        selected = [api.InferRequestedOutput(name) for name in outputs]
        return infer(api, address, model, arrays, outputs=selected, request_id=f'"é{seed}' * (seed % 3))

    return send


def send_mixed(address, model, arrays, outputs, seed):
    """Each tensor is either flat JSON or binary. Triton has no JSON for FP16."""
    random = np.random.default_rng(seed)

    def choose(name):
        return {"binary_data": "FP16" in name or bool(random.integers(2))}

    inputs = [make_input(http_api, name, array, **choose(name)) for name, array in arrays.items()]
    selected = [http_api.InferRequestedOutput(name, **choose(name)) for name in outputs]
    with http_api.InferenceServerClient(address) as client:
        return client.infer(model, inputs, outputs=selected)


def send_nested(address, model, arrays, outputs, _seed):
    inputs = [
        {"name": name, "datatype": name[2:], "shape": array.shape, "data": array.tolist()}
        for name, array in arrays.items()
    ]
    body = json.dumps({"inputs": inputs, "outputs": [{"name": name} for name in outputs]}, default=bytes.decode)
    response = fetch(f"{address}/v2/models/{model}/infer", body.encode())
    assert response.status == 200, response.body
    return http_api.InferResult.from_response_body(response.body)


def send_typed(address, model, arrays, outputs, _seed):
    request = service_pb2.ModelInferRequest(model_name=model, outputs=[{"name": name} for name in outputs])
    for name, array in arrays.items():
        field = name[2:].lower()
        if array.dtype.kind in "iu" and array.itemsize < 8:
            field = field.rstrip("0123456789")
        contents = {f"{field}_contents": array.ravel().tolist()}
        request.inputs.add(name=name, datatype=name[2:], shape=array.shape, contents=contents)
    with grpc.insecure_channel(address) as channel:
        return grpc_api.InferResult(service_pb2_grpc.GRPCInferenceServiceStub(channel).ModelInfer(request, TIMEOUT))


ENCODINGS = {
    "http-binary": send_raw(http_api),
    "http-mixed-json": send_mixed,
    "http-nested-json": send_nested,
    "grpc-raw": send_raw(grpc_api),
    "grpc-typed": send_typed,
}
# Only the model `batched` has FP16, which needs binary data.
CASES = [(model, each) for model in BATCH_SIZES for each in ENCODINGS]
CASES = [case for case in CASES if case not in (("batched", "http-nested-json"), ("batched", "grpc-typed"))]


def describe(result):
    """Returns all that a client can read. The protocol does not define the order of outputs."""
    fields = head(result)
    outputs = {
        each["name"]: (each["datatype"], "data" in each, exact(result.as_numpy(each["name"])))
        for each in fields["outputs"]
    }
    return outputs | {name: fields.get(name) for name in ("id", "model_name", "model_version")}


@pytest.mark.parametrize(("model", "encoding"), CASES)
def test_random_requests_have_the_same_results(address, triton, model, encoding):
    for seed in SEEDS:
        random = np.random.default_rng(seed)
        rows, inputs, arrays = random.integers(1, 9), signature(model, "x"), {}
        for name in random.permutation(list(inputs)).tolist():
            datatype, axes = inputs[name]
            shape = random.integers(0 if seed % 5 == 4 else 1, 6, len(axes))
            if BATCH_SIZES[model] > 1:
                shape[0] = rows
            arrays[name] = random_array(random, DTYPES[datatype], tuple(shape), "json" in encoding)
        names = random.permutation(list(signature(model, "y"))).tolist()
        outputs = names[: random.integers(1, len(names))] if seed % 2 else []

        send = ENCODINGS[encoding]
        ours, theirs = (send(at, model, arrays, outputs, seed) for at in (address, getattr(triton, encoding[:4])))
        for name in outputs or names:
            assert exact(ours.as_numpy(name)) == exact(arrays[f"x{name[1:]}"][..., ::-1]), f"seed {seed}, {name}"
        found, expected = describe(ours), describe(theirs)
        if "json" in encoding and "y_FP64" in expected:
            # Triton's parser of JSON changes the last bits. Our values are exact, as checked above.
            np.testing.assert_array_max_ulp(ours.as_numpy("y_FP64"), theirs.as_numpy("y_FP64"), 4)
            assert found.pop("y_FP64")[:2] == expected.pop("y_FP64")[:2]
        assert found == expected, f"seed {seed}"


@pytest.mark.parametrize("model", BATCH_SIZES)
def test_models_describe_themselves_alike(address, triton, api, model):
    def read(address):
        with api.InferenceServerClient(address) as client:
            if api is grpc_api:
                metadata = client.get_model_metadata(model, as_json=True)
                config = client.get_model_config(model, as_json=True)["config"]
            else:
                metadata, config = client.get_model_metadata(model), client.get_model_config(model)
            ready = [client.is_model_ready(*each) for each in ((model, ""), (model, "1"), (model, "2"), ("absent", ""))]
        tensors = {each["name"]: (each["data_type"], each["dims"]) for each in config["input"] + config["output"]}
        return metadata | {"platform": ""}, config["name"], config.get("max_batch_size"), tensors, ready

    assert read(address) == read(triton.grpc if api is grpc_api else triton.http)
