"""Compares the images of the service with those of diffusers. The pipeline is real, but has tiny random weights."""

import io
import runpy
import string
from pathlib import Path
from unittest.mock import Mock

import numpy
import pytest
from kit import Program
from msgspec import msgpack
from PIL import Image

from examples.conftest import LONG_MODES, ONE_THREAD
from mosec import Context, Server
from mosec.testing import TestClient

SCRIPT = Path(__file__).with_name("server.py")
STEPS = 2
# Pairs differ only in the prompt or only in the seed. The last prompt is longer than the model reads.
REQUESTS = [("a red fox", 1), ("a red fox", 2), ("café in 東京", 1), ("very " * 300, 2**32 - 1)]


@pytest.fixture(scope="module")
def pipeline():
    import torch
    from diffusers import AutoencoderKL, DDIMScheduler, StableDiffusionPipeline, UNet2DConditionModel
    from transformers import CLIPTextConfig, CLIPTextModel, CLIPTokenizer

    torch.manual_seed(0)
    tokens = ["<|startoftext|>", "<|endoftext|>", *string.ascii_lowercase]
    sizes = {"hidden_size": 16, "intermediate_size": 16, "num_hidden_layers": 1, "num_attention_heads": 2}
    return StableDiffusionPipeline(
        tokenizer=CLIPTokenizer({token: index for index, token in enumerate(tokens)}, [], model_max_length=77),
        text_encoder=CLIPTextModel(CLIPTextConfig(vocab_size=len(tokens), bos_token_id=0, eos_token_id=1, **sizes)),
        unet=UNet2DConditionModel(
            sample_size=16,
            block_out_channels=[32],
            down_block_types=["CrossAttnDownBlock2D"],
            up_block_types=["CrossAttnUpBlock2D"],
            cross_attention_dim=16,
        ),
        vae=AutoencoderKL(),
        scheduler=DDIMScheduler(steps_offset=1, clip_sample=False),
        safety_checker=None,
        feature_extractor=None,
        requires_safety_checker=False,
    )


@pytest.fixture(scope="module")
def expected(pipeline):
    import torch

    files = [io.BytesIO() for _ in REQUESTS]
    for file, (prompt, seed) in zip(files, REQUESTS, strict=True):
        (image,) = pipeline(prompt, generator=torch.manual_seed(seed), num_inference_steps=STEPS).images
        image.save(file, "JPEG", quality=90)
    return [file.getvalue() for file in files]


@pytest.fixture(scope="module")
def env(pipeline, tmp_path_factory):
    weights = tmp_path_factory.mktemp("weights")
    pipeline.save_pretrained(weights)
    return {"DIFFUSION_WEIGHTS": weights, "DIFFUSION_STEPS": STEPS}


@pytest.fixture(scope="module", params=LONG_MODES)
def service(request, serve, env):
    with serve(SCRIPT, request.param, env=env) as running:
        yield running


def matches(image, others):
    """Returns the indexes of the images that equal `image`, except for rounding."""
    first, *rest = (numpy.asarray(Image.open(io.BytesIO(data), formats=["JPEG"]), float) for data in [image, *others])
    return [index for index, pixels in enumerate(rest) if abs(pixels - first).mean() < 1]


def test_concurrent_prompts_get_the_images_of_the_library(service, client, expected, map_concurrently):
    images = map_concurrently(lambda request: client.draw(service.url, *request), REQUESTS * 2)
    assert [matches(image, expected) for image in images] == [[0], [1], [2], [3]] * 2


def test_concurrent_requests_get_their_own_size_and_steps(service, client, pipeline, map_concurrently):
    import torch

    def draw(each):
        return client.draw(service.url, "a red fox", 1, width=each[0], height=each[1], steps=each[2])

    settings = [(16, 16, 1), (16, 16, 3), (24, 8, 1), (8, None, 1)] * 2
    for (width, height, steps), image in zip(settings, map_concurrently(draw, settings), strict=True):
        (alone,) = pipeline("a red fox", height or width, width, steps, generator=torch.manual_seed(1)).images
        alone.save(file := io.BytesIO(), "JPEG", quality=90)
        assert matches(image, [file.getvalue()])


def test_prompt_without_a_seed_gets_a_new_image(service, client):
    assert not matches(client.draw(service.url, "a red fox"), [client.draw(service.url, "a red fox")])


@pytest.mark.parametrize("flags", [[], ["--job"]])
def test_client_writes_the_file(service, run_client, expected, tmp_path, flags):
    run_client(service.url, "a red fox", "--seed=2", "--output", tmp_path / "fox.jpg", *flags)
    assert matches((tmp_path / "fox.jpg").read_bytes(), expected) == [1]


@pytest.mark.parametrize(("cancelled", "reports"), [([True, False], [0.25, 0.5, 0.75, 1]), ([True, True], [0.25])])
def test_steps_report_progress_until_the_whole_batch_is_cancelled(pipeline, cancelled, reports):
    contexts = [Mock(Context, batch_key=(None, None, 4), cancelled=Mock(return_value=each)) for each in cancelled]
    runpy.run_path(str(SCRIPT))["Draw"].forward(Mock(pipeline=pipeline), ["a", "b"], contexts)
    assert [call.args[0] for call in contexts[1].progress.mock_calls] == reports


@pytest.mark.parametrize(
    ("data", "message"),
    [
        ({}, "`prompt`"),
        (["a fox"], "got `array`"),
        ({"prompt": "a", "seed": -1}, "$.seed"),
        ({"size": 9}, "`size`"),
        ({"prompt": "a", "width": 9}, "$.width"),
        ({"prompt": "a", "steps": 0}, "$.steps"),
    ],
)
def test_invalid_request_is_rejected(service, post, data, message):
    status, _, body = post(f"{service.url}/inference", msgpack.encode(data))
    assert status == 422 and message in body.decode()


@pytest.mark.long
def test_dry_run_draws_the_example(env, tmp_path):
    with Program(tmp_path, SCRIPT, "--dry-run", env=env) as program:
        assert "a lighthouse at dawn" in program.result()


@pytest.mark.long
def test_preload_does_not_change_results(compare_preload, env, post):
    def draw(url):
        status, _, image = post(f"{url}/inference", msgpack.encode({"prompt": "a red fox", "seed": 1}))
        return status == 200 and image

    compare_preload(draw, **env)


@pytest.mark.long
def test_batches_do_not_change_answers(env, monkeypatch):
    """Compares the means of blocks of pixels, because rounding can change the bytes of a JPEG file."""

    def decode(body):
        return numpy.asarray(Image.open(io.BytesIO(msgpack.decode(body))).reduce(4), float)

    monkeypatch.syspath_prepend(SCRIPT.parents[1])
    from stable_diffusion.server import Draw

    server = Server()
    weights = [{"path": str(env["DIFFUSION_WEIGHTS"])}]
    server.append_worker(
        Draw,
        args={"steps": STEPS},
        model_files=weights,
        max_batch_size=4,
        max_wait="100ms",
        timeout=600,
        env=[ONE_THREAD],
    )
    bodies = [msgpack.encode({"prompt": prompt, "seed": seed}) for prompt, seed in REQUESTS]
    with TestClient(server) as client:
        print(client.check_batches("/inference", content=bodies, concurrency=4, decode=decode))
