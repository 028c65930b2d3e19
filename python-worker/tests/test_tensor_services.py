"""Tests `TensorMixin` with real processes, and the ONNX worker."""

import json
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import numpy as np
import pytest
from kit import Cluster, Sandbox, fetch
from kit.onnx_file import STRING, write_onnx
from tensor_bodies import HEADER, describe, pack, read
from tensor_service import Caller, Ensemble, Outer, Plain, Scale

from mosec import ClientError, Server
from mosec._tensors.signature import Signature
from mosec.testing import TestClient
from mosec.workers import Onnx

PATH = "/v2/models/m"
ROUTE = {"route": PATH, "protocol": "open_inference", "max_batch_size": 4}
CUDA, CPU = "CUDAExecutionProvider", "CPUExecutionProvider"


def infer(send: Any, array: np.ndarray, **parameters: Any) -> dict[str, np.ndarray]:
    request, binary = describe({"x": array}, parameters={"binary_data_output": True} | parameters)
    body = pack(request, binary)[1]
    response = send(f"{PATH}/infer", content=body, headers={HEADER: str(len(body) - len(binary))}).raise_for_status()
    head, arrays = read(response.content, response.headers[HEADER])
    assert head["model_name"] == "m"
    return arrays


def test_clients_callers_and_jobs_share_a_stage() -> None:
    server = Server()
    scale = server.append_worker(Scale, **ROUTE, jobs=True)
    server.append_worker(Caller, route="/call", calls={"scale": scale})

    def check(number: int) -> None:
        array = np.random.default_rng(number).random((1 + number % 9, 20_000 if number % 4 else 2), np.float32)
        send, factor = client.post if number % 7 else client.run_job, 2 + number % 2
        np.testing.assert_array_equal(infer(send, array, factor=factor)["x"], array * factor)
        assert client.post("/call", json=[[number, 1]] * 5).json() == {"x": [[2 * number, 2]] * 5}
        assert client.get(f"{PATH}/config").json()["max_batch_size"] == 4

    with TestClient(server, "--timeout", "60000") as client, ThreadPoolExecutor(8) as pool:
        list(pool.map(check, range(32)))
        wrong = client.post("/call", json=[1])
        assert wrong.status_code == 400 and "add the axis of rows" in wrong.text
        assert "post" in client.get("/openapi/metadata.json").json()["paths"][f"{PATH}/infer"]


def test_a_worker_with_tensors_calls_other_stages() -> None:
    server, texts = Server(), np.array([b"a", b"abc"], object)
    scale = server.append_worker(Scale, route=None, max_batch_size=4)
    inner = server.append_worker(Ensemble, route=PATH, protocol="open_inference", calls={"scale": scale}, jobs=True)
    server.append_worker(Outer, route="/v2/models/outer", protocol="open_inference", calls={"scale": inner})
    with TestClient(server, "--timeout", "60000") as client:
        for send in (client.post, client.run_job):
            assert infer(send, texts, offset=1)["y"].tolist() == [[3], [7]]
        response = client.post(
            "/v2/models/outer/infer", content=pack(*describe({"x": texts}, "flat", id="a"))[1]
        ).json()
        assert (response["id"], response["model_name"], response["outputs"][0]["data"]) == ("a", "outer", [2, 6])
        assert client.get(PATH).json()["inputs"] == [{"name": "x", "datatype": "BYTES", "shape": [-1]}]
        assert client.get(f"{PATH}/config").json()["max_batch_size"] == 0
        wrong = client.post(f"{PATH}/infer", json={"inputs": []})
        assert wrong.status_code == 400 and "input 'x' is missing" in wrong.json()["error"]


def test_a_dry_run_uses_the_example() -> None:
    code = f"import mosec, tensor_service as t; s = mosec.Server(); s.append_worker(t.Scale, **{ROUTE}); s.run()"
    with Sandbox(env={"PYTHONPATH": Path(__file__).parent}) as sandbox:
        assert "dry run result" in sandbox.run("python", "-c", code, "--dry-run").stderr


@pytest.mark.parametrize(("worker", "settings", "fix"), [(Scale, {}, "`protocol`"), (Plain, ROUTE, "add TensorMixin")])
def test_the_mixin_and_the_protocol_need_each_other(worker: type, settings: dict[str, Any], fix: str) -> None:
    server = Server()
    server.append_worker(worker, **settings)
    with pytest.raises(TypeError, match=fix), TestClient(server):
        pass


def test_a_script_serves_an_onnx_file(tmp_path: Path) -> None:
    server = Server()
    server.append_worker(Onnx, **ROUTE, model_files={"path": write_onnx(tmp_path / "a.onnx")})
    with TestClient(server, "--timeout", "60000") as client:
        assert client.get(PATH).json()["outputs"] == [{"name": "y", "datatype": "FP32", "shape": [-1, 2]}]
        assert infer(client.post, np.float32([[1, 2]] * 9))["y"].tolist() == [[-1, -2]] * 9


@pytest.mark.slow
def test_a_manifest_serves_an_onnx_file_without_code(tmp_path: Path) -> None:
    write_onnx(tmp_path / "a.onnx")
    stage = {"name": "m", "worker": "mosec.workers:Onnx", "model_files": [{"path": "a.onnx"}]}
    manifest = {"pipeline": "m", "source": tmp_path, "stages": [stage], "timeout": "60s"}
    with Cluster() as cluster:
        cluster.up()
        with pytest.raises(AssertionError, match="Onnx has TensorMixin"):
            cluster.deploy(manifest)
        cluster.deploy(manifest | {"routes": [{"path": PATH, "protocol": "open_inference"}]})
        body = pack(*describe({"x": np.float32([[1, 2]])}, "flat"))[1]
        assert read(fetch(f"{cluster.url}{PATH}/infer", body).body, None)[1]["y"].tolist() == [[-1, -2]]


def test_the_onnx_worker_selects_its_file_and_threads(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with pytest.raises(FileNotFoundError, match="model_files"):
        Onnx()
    write_onnx(tmp_path / "a.onnx")
    write_onnx(tmp_path / "b.onnx", rows=1)
    monkeypatch.setenv("MOSEC_MODEL_DIR", str(tmp_path))
    monkeypatch.setenv("OMP_NUM_THREADS", "1")
    with pytest.raises(FileNotFoundError, match=r"found \['a.onnx', 'b.onnx'\]"):
        Onnx()
    with pytest.raises(ValueError, match="CPUExecutionProvider"):
        Onnx("a.onnx", ["cuda"])
    worker = Onnx("b.onnx")
    assert worker._session.get_session_options().intra_op_num_threads == 1
    assert Signature(worker).inputs["x"].shape == [1, 2]
    Signature(worker).outputs["y"].check_shape((1, 3), ClientError)
    with pytest.raises(ClientError, match="expected the shape"):
        Signature(worker).inputs["x"].check_shape((1, 3), ClientError)
    worker.max_batch_size = 2
    with pytest.raises(TypeError, match="remove max_batch_size"):
        Signature(worker)


def test_a_subclass_of_the_onnx_worker_gets_the_outputs_of_the_file(tmp_path: Path) -> None:
    subclass = type("Pooled", (Onnx,), {"outputs": {"sum": ("FP32", [-1])}})
    assert subclass(write_onnx(tmp_path / "a.onnx")).forward({"x": np.float32([[1, 2]])})["y"].tolist() == [[-1, -2]]


def test_a_shape_that_an_onnx_operator_rejects_is_an_error_of_the_client(tmp_path: Path) -> None:
    with pytest.raises(ClientError, match=r"\[3, 2\]"):
        Onnx(write_onnx(tmp_path / "a.onnx", "MatMul")).forward({"x": np.ones((3, 2), np.float32)})


def test_the_onnx_worker_passes_texts(tmp_path: Path) -> None:
    worker = Onnx(write_onnx(tmp_path / "a.onnx", "Identity", STRING))
    assert worker.forward({"x": np.array([[b"", "é".encode()]], object)})["y"].tolist() == [["", "é"]]
    with pytest.raises(ClientError, match="UTF-8"):
        worker.forward({"x": np.array([[b"", b"\xff"]], object)})


@pytest.mark.filterwarnings("ignore:Specified provider")
@pytest.mark.parametrize(
    ("has_cuda", "providers", "devices", "advice"),
    [
        (True, [CUDA], "0", "Check the driver"),
        (True, None, "0", "Check the driver"),
        (True, [CUDA, CPU], "", "set `gpus`"),
        (False, None, "GPU-1", "onnxruntime-gpu[cuda,cudnn]"),
        (True, None, "", None),
        (True, [CPU], "0", None),
        (False, None, "", None),
    ],
)
def test_the_onnx_worker_warns_if_it_starts_on_the_cpu(
    has_cuda: bool,
    providers: list[str] | None,
    devices: str,
    advice: str | None,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    log_records: list[Any],
) -> None:
    """The build for the CPU stands in for one whose CUDA cannot start."""
    loads = []
    monkeypatch.setattr("onnxruntime.get_available_providers", lambda: [CUDA, CPU] if has_cuda else [CPU])
    monkeypatch.setattr("onnxruntime.preload_dlls", lambda: loads.append(True))
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", devices)
    Onnx(write_onnx(tmp_path / "a.onnx"), providers)
    messages = [record.getMessage() for record in log_records]
    assert ["on the CPU" in text and advice in text for text in messages] == ([True] if advice else [])
    assert bool(loads) == (has_cuda and providers != [CPU])


def test_the_onnx_worker_warns_if_a_provider_fails_later(tmp_path: Path, log_records: list[Any]) -> None:
    """Azure's provider stands in for CUDA, because the build for the CPU has it."""
    from onnxruntime.capi.onnxruntime_pybind11_state import EPFail

    worker = Onnx(write_onnx(tmp_path / "a.onnx"), ["AzureExecutionProvider"])
    worker._session._sess = Mock(wraps=worker._session._sess, run=Mock(side_effect=EPFail("the device is lost")))
    for _ in range(2):
        assert worker.forward({"x": np.float32([[1, 2]])})["y"].tolist() == [[-1, -2]]
    (record,) = log_records
    assert "on the CPU, because AzureExecutionProvider has failed" in record.getMessage()


def test_deploy_and_status_show_the_warnings_of_the_onnx_worker(tmp_path: Path) -> None:
    write_onnx(tmp_path / "a.onnx", "RandomUniformLike")
    stage = {"name": "s", "worker": "mosec.workers:Onnx", "args": {"file": "a.onnx"}, "max_batch_size": 4}
    stage |= {"replicas": 2, "env": {"CUDA_VISIBLE_DEVICES": "0"}}
    route = {"path": PATH, "protocol": "open_inference"}
    (tmp_path / "pipeline.yaml").write_text(json.dumps({"pipeline": "m", "stages": [stage], "routes": [route]}))
    with Cluster() as cluster:
        cluster.up()
        printed = cluster.run_mosectl("deploy", tmp_path).stderr
        for text in (printed, cluster.mosectl("status")):
            lines = [
                line for line in text.splitlines() if line.startswith("warning: m ") and "stage s (replica 1" in line
            ]
            assert ["each request in its own call" in line for line in lines] == [True, False]
            assert "runs its model on the CPU" in lines[1]
        assert len(cluster.status()["pipelines"][0]["replicas"][1]["warnings"]) == 2


def test_the_onnx_worker_finds_the_cuda_libraries_of_the_node_and_of_the_pipeline(tmp_path: Path) -> None:
    # The newest Python may lack ONNX Runtime, and then runs only the other tests of this file.
    from mosec._onnx.providers import _find_libraries

    names = ["own/nvidia/cudnn/lib/libcudnn.so.9", "node/nvidia/cudnn/lib/libcudnn.so.9"]
    names += ["node/nvidia/cu13/lib/libcublas.so.13", "node/nvidia/cu13/lib/libcublasLt.so.13"]
    for name in names:
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).touch()
    found = _find_libraries([str(tmp_path / "own"), str(tmp_path / "node")])
    assert found == [tmp_path / names[index] for index in (3, 2, 0)]
