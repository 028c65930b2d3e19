"""Runs real models on an agent that isolates pipelines."""

import json
import shutil
import sys
import urllib.request
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
sys.path += [str(ROOT / "bench"), str(ROOT)]

from cluster import WAIT_TIMEOUT, Cluster, wait_until  # noqa: E402

from examples.conftest import require_hub, require_model, reserved_port  # noqa: E402, F401 fixtures

MODEL = "timm/resnet18.a1_in1k"
SERVICE = """
import torch
from server import Classify

class Loader(Classify):
    def forward(self, count):
        loader = torch.utils.data.DataLoader(torch.ones(count, 3, 32, 32), num_workers=2)
        return [super(Loader, self).forward(list(images))[0][0].label for images in loader]
"""
TEXT_MODEL = "sentence-transformers/all-MiniLM-L6-v2"
TEXT_SERVICE = f"""
from mosec import Worker

class Embed(Worker):
    def forward(self, text):
        from sentence_transformers import SentenceTransformer
        from transformers import AutoModel, AutoTokenizer
        tokens = AutoTokenizer.from_pretrained("{TEXT_MODEL}")(text, return_tensors="pt")
        vector = AutoModel.from_pretrained("{TEXT_MODEL}")(**tokens).last_hidden_state[0].mean(0)
        return [(vector / vector.norm()).tolist(), SentenceTransformer("{TEXT_MODEL}").encode(text).tolist()]

class Split(Worker):
    def forward(self, text):
        from tokenizers import Tokenizer
        return Tokenizer.from_pretrained("{TEXT_MODEL}").encode(text).tokens
"""


@pytest.fixture(scope="module")
def home(tmp_path_factory):
    return tmp_path_factory.mktemp("home")


@pytest.fixture(scope="module")
def cluster(home):
    with reserved_port() as port, Cluster(port) as cluster:
        with pytest.MonkeyPatch.context() as patch:
            patch.setenv("HOME", str(home))
            # This must not hide the `model_files` of a stage.
            patch.setenv("SENTENCE_TRANSFORMERS_HOME", str(home / "elsewhere"))
            for name in ("HF_HOME", "HF_HUB_CACHE", "XDG_CACHE_HOME"):
                patch.delenv(name, raising=False)
            cluster.start_agent(1, "--isolation=required", f"--data-dir={home}/data")
        cluster.start_gateway(1)
        yield cluster


def post(cluster, path, body):
    def send():
        with urllib.request.urlopen(cluster.urls[0] + path, json.dumps(body).encode(), WAIT_TIMEOUT) as response:
            return json.load(response)

    return wait_until(send, f"a response of {path}")


def test_worker_downloads_a_model_and_uses_a_data_loader(cluster, home, tmp_path, require_hub):  # noqa: F811
    require_hub(MODEL)
    shutil.copy(ROOT / "examples/image_classification/server.py", tmp_path)
    (tmp_path / "loader.py").write_text(SERVICE)
    stage = {"name": "s", "worker": "loader:Loader", "args": {"model": f"hf-hub:{MODEL}"}, "timeout": "2m"}
    cluster.deploy({"pipeline": "images", "source": tmp_path, "stages": [stage]})
    labels = post(cluster, "/inference", 3)
    assert len(labels) == 3 and len(set(labels)) == 1
    assert list(home.glob("mosec-pipelines/images/.cache/huggingface/hub/*/snapshots/*/model.safetensors"))


def test_two_pipelines_load_one_download_by_its_name(cluster, home, tmp_path, require_hub):  # noqa: F811
    require_hub(TEXT_MODEL)
    (tmp_path / "texts.py").write_text(TEXT_SERVICE)
    files = {"repo": TEXT_MODEL, "include": ["*.json", "*.txt", "model.safetensors"]}
    for name in ["embed", "split"]:
        stage = {"name": "s", "worker": f"texts:{name.title()}", "model_files": files, "timeout": "5m"}
        cluster.deploy({"pipeline": name, "source": tmp_path, "stages": [stage], "routes": [{"path": f"/{name}"}]})
    assert post(cluster, "/split", "A cat sleeps.")[:3] == ["[CLS]", "a", "cat"]
    vectors = post(cluster, "/embed", "A cat sleeps.")
    assert not list(home.glob("mosec-pipelines/embed/**/*.safetensors"))
    assert len(vectors[0]) == 384 and vectors[0] == pytest.approx(vectors[1], abs=1e-4)
    first, second = home.glob("data/model-files/views/*/*/snapshots/*/model.safetensors")
    assert first.samefile(second)
