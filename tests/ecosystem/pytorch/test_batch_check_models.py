"""The check of batches passes for real models, and finds planted faults. `pytest -s` shows its reports."""

import json

import pytest
from batch_check_models import MINILM, RESNET, MiniLM, ResNet
from huggingface_hub import hf_hub_download
from huggingface_hub.errors import HfHubHTTPError, LocalEntryNotFoundError
from kit import Sandbox
from PIL import Image
from sklearn.datasets import load_sample_images

from mosec import Server
from mosec.testing import TestClient

TEXTS = ["A cat sits on the mat.", "Two words", "It is warm. " * 4, "naïve café — 東京"]
SAME = "Batches do not change the answers of 4 samples."
DIFFERENT = "Batches change the answers of"
CONCURRENCY = 4


def serve(worker, model):
    try:
        hf_hub_download(model, "config.json")
    except (HfHubHTTPError, LocalEntryNotFoundError) as error:
        pytest.skip(f"the model cannot be downloaded: {error}")
    server = Server()
    threads = [{"OMP_NUM_THREADS": "1"}]
    server.append_worker(worker, max_batch_size=CONCURRENCY, max_wait="50ms", timeout=600, env=threads)
    return TestClient(server, timeout=600)


@pytest.fixture(scope="module")
def minilm():
    with serve(MiniLM, MINILM) as client:
        yield client


@pytest.fixture(scope="module")
def resnet():
    with serve(ResNet, RESNET) as client:
        yield client


@pytest.fixture(scope="module")
def photos(tmp_path_factory):
    directory = tmp_path_factory.mktemp("photos")
    temple, flower = (Image.fromarray(pixels).reduce(4) for pixels in load_sample_images().images)
    for number, photo in enumerate([temple, flower, temple.rotate(90), flower.crop((40, 20, 120, 100))]):
        photo.save(directory / f"{number}.png")
    return directory


def expect_report(form, client, variant, words, flags, **samples):
    path = f"/inference?variant={variant}"
    if form == "mosectl":
        with Sandbox() as sandbox:
            command = ("mosectl", "bench", client.url + path, "--check-batches", "-c", CONCURRENCY, *flags)
            report = sandbox.run(*command, status=0 if words == SAME else 1).stdout
    elif words == SAME:
        report = client.check_batches(path, concurrency=CONCURRENCY, **samples)
    else:
        with pytest.raises(AssertionError) as raised:
            client.check_batches(path, concurrency=CONCURRENCY, **samples)
        report = str(raised.value)
    print(report)
    assert words in report


@pytest.mark.parametrize("form", ["TestClient", "mosectl"])
@pytest.mark.parametrize(
    ("variant", "words"),
    [
        ("correct", SAME),
        ("float16", SAME),
        ("no-attention-mask", DIFFERENT),
        ("mean-with-padding", DIFFERENT),
        ("no-eval", "Call `eval()`"),  # dropout is random even alone
        ("swapped", "It got the answer of sample"),
    ],
)
def test_minilm(minilm, form, variant, words):
    expect_report(form, minilm, variant, words, [f"--data={json.dumps(text)}" for text in TEXTS], json=TEXTS)


@pytest.mark.parametrize("form", ["TestClient", "mosectl"])
@pytest.mark.parametrize(
    ("variant", "words"),
    [
        ("correct", SAME),
        pytest.param("float16", SAME, marks=pytest.mark.long),
        ("no-eval", DIFFERENT),  # the normalization uses the statistics of the batch
    ],
)
def test_resnet(resnet, photos, form, variant, words):
    files = [{"file": photo.read_bytes()} for photo in sorted(photos.iterdir())]
    expect_report(form, resnet, variant, words, ["-F", f"file=@{photos}"], files=files)
