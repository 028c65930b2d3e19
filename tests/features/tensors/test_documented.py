"""Runs the code of the guide, and examples/tensors with the real MiniLM."""

import json
import re
import shlex
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import numpy as np
import onnxruntime
import pytest
import tritonclient.grpc
from huggingface_hub import hf_hub_download
from huggingface_hub.errors import HfHubHTTPError, LocalEntryNotFoundError
from inference import infer
from kit import ROOT, Cluster, Sandbox, Service, call, local_hub

GUIDE = (ROOT / "docs/guides/migrate-from-triton.md").read_text()
EXAMPLE = ROOT / "examples/tensors"
REPO, FILE = "Xenova/all-MiniLM-L6-v2", "onnx/model.onnx"


def test_the_code_of_the_guide(tmp_path):
    server, client, ensemble, its_route = re.findall(r"(?s)```python\n(.*?)```", GUIDE)
    server = server.replace("if __name__", f"{ensemble}if __name__").replace("server.append", "linear = server.append")
    server = server.replace("server.run", f"{its_route}    server.run")
    with Service(tmp_path, server) as service, Sandbox() as sandbox:
        client = client.replace(":8000", f":{service.port}")
        for code in (client, client.replace("tritonclient.grpc", "tritonclient.http")):
            assert f"# {sandbox.run(sys.executable, '-c', code).stdout}" in client
        path, body, response = re.search(r"curl \S+:8000(\S+) \\\n +-d '(.*)'\n(.*)", GUIDE).groups()
        assert call(service.url + path, json.loads(body)) == json.loads(response)
        best = infer(tritonclient.grpc, f"127.0.0.1:{service.port}", "best", {"features": np.eye(3, dtype=np.float32)})
        assert best.as_numpy("index").tolist() == [2]


@pytest.fixture(scope="module")
def model_file():
    try:
        hf_hub_download(REPO, "tokenizer.json")
        return Path(hf_hub_download(REPO, FILE))
    except (HfHubHTTPError, LocalEntryNotFoundError) as error:
        pytest.skip(f"the model cannot be downloaded: {error}")


@pytest.fixture(scope="module")
def minilm(model_file, tmp_path_factory):
    """Deploys the manifest with a local copy of the hub, and with the locked packages of this environment."""
    manifest = re.sub(r"requirements: .*\n", "", (EXAMPLE / "pipeline.yaml").read_text())
    path = tmp_path_factory.mktemp("minilm") / "pipeline.yaml"
    path.write_text(manifest)
    with local_hub.Server() as storage, local_hub.Server(storage) as hub:
        hub.repos[REPO] = local_hub.Repo(REPO)
        hub.repos[REPO].commit({FILE: model_file.read_bytes()})
        with Cluster(env={"HF_ENDPOINT": hub.url}) as cluster:
            cluster.up()
            cluster.deploy(path)
            yield cluster.url.removeprefix("http://")


def test_a_manifest_gives_the_results_of_onnx_runtime(minilm, model_file, api):
    session, random = onnxruntime.InferenceSession(model_file), np.random.default_rng(0)
    shapes = [(1, 8), (3, 8), (2, 8), (1, 21), (2, 21), (35, 4)]
    requests = [
        {"input_ids": ids, "attention_mask": np.minimum(ids % 7, 1), "token_type_ids": ids % 2}
        for ids in (random.integers(1000, 30000, shape) for shape in shapes)
    ]
    with ThreadPoolExecutor(len(requests)) as threads:
        results = threads.map(lambda each: infer(api, minilm, "minilm", each).as_numpy("last_hidden_state"), requests)
        for request, result in zip(requests, results, strict=True):
            # The size of a batch changes the order of additions.
            np.testing.assert_allclose(result, session.run(None, request)[0], atol=1e-4, strict=True)


def test_the_client_of_the_example(minilm):
    texts, output = re.search(r"(?s)\$ python client.py (.*?)\n(.*?)```", (EXAMPLE / "README.md").read_text()).groups()
    with Sandbox(env={"HF_HUB_OFFLINE": 1}) as sandbox:
        done = sandbox.run(sys.executable, EXAMPLE / "client.py", "--address", minilm, *shlex.split(texts))
    assert done.stdout == output


def test_batches_do_not_change_answers(minilm):
    """Only requests of the same shape share a batch."""
    flags = []
    for first in (1000, 2000, 3000):
        values = {"input_ids": [101, first, 102], "attention_mask": [1, 1, 1], "token_type_ids": [0, 0, 0]}
        inputs = [{"name": name, "datatype": "INT64", "shape": [1, 3], "data": data} for name, data in values.items()]
        flags += ["-d", json.dumps({"inputs": inputs})]
    with Sandbox() as sandbox:
        done = sandbox.run("mosectl", "bench", f"http://{minilm}/v2/models/minilm/infer", "--check-batches", *flags)
    assert done.stdout.startswith("Batches do not change the answers of 3 samples.")
