"""Serves files from real exporters to random concurrent clients."""

from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import numpy as np
import onnxruntime
import pytest
import torch
from huggingface_hub.errors import HfHubHTTPError, LocalEntryNotFoundError
from kit import Service, fetch
from onnx_batches import MAX_ROWS, Batching, assert_same_as_alone, outputs_of, serve
from onnx_exports import DEPENDENT, INDEPENDENT
from tensor_bodies import HEADER, describe, pack, read

pytestmark = pytest.mark.long

SERVER = f"""
from mosec import Server
from mosec.workers import Onnx

if __name__ == "__main__":
    server = Server()
    route = {{"route": "/v2/models/m", "protocol": "open_inference"}}
    server.append_worker(Onnx, args={{"file": %r}}, max_batch_size={MAX_ROWS}, max_wait="30ms", **route)
    server.run()
"""


@pytest.fixture(scope="module", params=INDEPENDENT + DEPENDENT, ids=lambda export: export.__name__)
def model(request, tmp_path_factory):
    """Returns the file, a function for random inputs, and whether rows are independent."""
    torch.manual_seed(0)
    path = tmp_path_factory.mktemp("model") / "model.onnx"
    try:
        make = request.param(path)
    except (HfHubHTTPError, LocalEntryNotFoundError) as error:
        pytest.skip(f"the model cannot be downloaded: {error}")
    return str(path), make, request.param in INDEPENDENT


def test_concurrent_clients_get_what_onnx_runtime_gives_each_alone(model, tmp_path):
    path, make, is_independent = model
    random = np.random.default_rng(0)
    # The slices of a longer request have their own scales.
    longest = MAX_ROWS if b"DynamicQuantize" in Path(path).read_bytes() else 2 * MAX_ROWS + 1
    requests = [make(random, rows) for rows in random.choice([1, 1, 1, 1, 2, 3, longest], 96)]

    def send(inputs):
        request, binary = describe(inputs, parameters={"binary_data_output": True})
        body = pack(request, binary)[1]
        response = fetch(f"{service.url}/v2/models/m/infer", body, headers={HEADER: str(len(body) - len(binary))})
        assert response.status == 200, response.body
        return read(response.body, response.headers[HEADER])[1]

    with Service(tmp_path, SERVER % path) as service, ThreadPoolExecutor(MAX_ROWS) as clients:
        results = list(clients.map(send, requests))
        assert ("in its own call" not in service.output) == is_independent
    session = onnxruntime.InferenceSession(path)
    for inputs, outputs in zip(requests, results, strict=True):
        assert_same_as_alone(session, inputs, outputs)


def test_only_independent_rows_share_calls(model):
    """The checks add less than 2 % to the rows that ONNX Runtime gets, and their share falls further."""
    path, make, is_independent = model
    random = np.random.default_rng(1)
    count = 200 if is_independent else 2
    responses, calls = serve(Batching(path), *([make(random, 1) for _ in range(MAX_ROWS)] for _ in range(count)))
    assert all(map(outputs_of, responses))
    assert calls.count(MAX_ROWS) == (count if is_independent else 0)
    assert sum(calls) < 1.02 * count * MAX_ROWS
