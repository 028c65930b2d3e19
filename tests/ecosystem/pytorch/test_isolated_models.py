"""Runs real models on an agent that isolates pipelines."""

import shutil

import pytest
from kit import ROOT, Cluster, call

from examples.conftest import require_hub, require_model  # noqa: F401 fixtures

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
    env = {"HOME": home, "HF_HOME": None, "HF_HUB_CACHE": None, "XDG_CACHE_HOME": None}
    # This must not hide the `model_files` of a stage.
    env["SENTENCE_TRANSFORMERS_HOME"] = home / "elsewhere"
    with Cluster() as cluster:
        cluster.start(agents=0)
        cluster.start_agent(1, "--isolation=required", f"--data-dir={home}/data", env=env)
        cluster.wait_until_ready()
        yield cluster


@pytest.mark.long  # examples/rag also downloads models in isolated workers
def test_worker_downloads_a_model_and_uses_a_data_loader(cluster, home, tmp_path, require_hub):  # noqa: F811
    require_hub(MODEL)
    shutil.copy(ROOT / "examples/image_classification/server.py", tmp_path)
    (tmp_path / "loader.py").write_text(SERVICE)
    stage = {"name": "s", "worker": "loader:Loader", "args": {"model": f"hf-hub:{MODEL}"}, "timeout": "2m"}
    cluster.deploy({"pipeline": "images", "source": tmp_path, "stages": [stage]})
    labels = call(f"{cluster.url}/inference", 3)
    assert len(labels) == 3 and len(set(labels)) == 1
    assert list(home.glob("mosec-pipelines/images/.cache/huggingface/hub/*/snapshots/*/model.safetensors"))


@pytest.mark.long
def test_two_pipelines_load_one_download_by_its_name(cluster, home, tmp_path, require_hub):  # noqa: F811
    require_hub(TEXT_MODEL)
    (tmp_path / "texts.py").write_text(TEXT_SERVICE)
    files = {"repo": TEXT_MODEL, "include": ["*.json", "*.txt", "model.safetensors"]}
    for name in ["embed", "split"]:
        stage = {"name": "s", "worker": f"texts:{name.title()}", "model_files": files, "timeout": "5m"}
        cluster.deploy({"pipeline": name, "source": tmp_path, "stages": [stage], "routes": [{"path": f"/{name}"}]})
    assert call(f"{cluster.url}/split", "A cat sleeps.")[:3] == ["[CLS]", "a", "cat"]
    vectors = call(f"{cluster.url}/embed", "A cat sleeps.")
    assert not list(home.glob("mosec-pipelines/embed/**/*.safetensors"))
    assert len(vectors[0]) == 384 and vectors[0] == pytest.approx(vectors[1], abs=1e-4)
    first, second = home.glob("data/model-files/views/*/*/snapshots/*/model.safetensors")
    assert first.samefile(second)
