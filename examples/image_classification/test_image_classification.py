"""Compares the predictions of the service with those of timm, for the photos that come with scikit-learn."""

import csv
import io
from pathlib import Path

import pytest
import requests
from kit import Sandbox
from PIL import ExifTags, Image

from examples.conftest import LONG_MODES

MODEL = "timm/resnet18.a1_in1k"


@pytest.fixture(scope="module")
def photos():
    from sklearn.datasets import load_sample_images

    temple, flower = (Image.fromarray(pixels).reduce(2) for pixels in load_sample_images().images)
    return [temple, flower, temple.convert("L"), flower.convert("RGBA").crop((80, 0, 240, 200))]


@pytest.fixture(scope="module")
def predict(require_hub):
    require_hub(MODEL)
    import timm

    model = timm.create_model(f"hf-hub:{MODEL}", pretrained=True).eval()
    transform = timm.data.create_transform(**timm.data.resolve_model_data_config(model))
    describe = timm.data.ImageNetInfo().index_to_description

    def predict(photo):
        scores, indexes = model(transform(photo.convert("RGB"))[None])[0].softmax(0).topk(5)
        best = zip(indexes.tolist(), scores.tolist(), strict=True)
        return [{"label": describe(index), "score": pytest.approx(score, abs=1e-4)} for index, score in best]

    return predict


@pytest.fixture(scope="module")
def expected(predict, photos):
    return [predict(photo) for photo in photos]


@pytest.fixture(scope="module", params=LONG_MODES)
def url(request, serve, expected):
    with serve(Path(__file__).with_name("server.py"), request.param) as service:
        yield f"{service.url}/classify"


@pytest.fixture
def classify(url):
    return lambda file: requests.post(url, files={"file": file}, timeout=120)


def png(image, **options):
    file = io.BytesIO()
    image.save(file, "PNG", **options)
    return file.getvalue()


def test_concurrent_photos_get_the_predictions_of_the_library(classify, photos, expected, map_concurrently):
    responses = map_concurrently(classify, [png(photo) for photo in photos])
    assert [response.json() for response in responses] == expected


def test_photo_is_turned_as_its_camera_has_noted(classify, photos, expected):
    exif = Image.Exif()
    exif[ExifTags.Base.Orientation] = 3  # upside down
    assert classify(png(photos[0].rotate(180), exif=exif)).json() == expected[0]


def test_invalid_images_are_rejected(classify, photos):
    for file, message in [
        (b"no image", "expected a JPEG"),
        (png(photos[0])[:1000], "truncated"),
        (png(Image.new("1", (8000, 8000))), "8000 x 8000 pixels"),
        (png(Image.new("1", (1000, 1))), "1000 x 1 pixels"),
    ]:
        response = classify(file)
        assert response.status_code == 422 and message in response.text


@pytest.mark.long
def test_preload_does_not_change_results(compare_preload, require_hub, photos):
    require_hub(MODEL)
    files = {"file": png(photos[0])}
    compare_preload(lambda url: requests.post(f"{url}/classify", files=files, timeout=120).json()[:5], stages=2)


@pytest.mark.long
def test_a_folder_is_classified_across_an_interruption(serve, photos, predict):
    with Sandbox() as box, serve(Path(__file__).with_name("server.py"), "standalone") as service:
        folder, progress = box.directory / "photos", box.directory / "labels.csv.partial/results.jsonl"
        folder.mkdir()
        files = [folder / f"{number:03}.{('jpg', 'png', 'webp')[number % 3]}" for number in range(1000)]
        # Each file is another part of a photo, so that results cannot be swapped unnoticed.
        for number, file in enumerate(files):
            top, left = divmod(number, 40)
            photos[number % 2].crop((left * 4, top * 3, left * 4 + 160, top * 3 + 140)).save(file)
        expected = [predict(Image.open(file)) for file in files]
        for name in ("._000.png", "broken.png"):
            (folder / name).write_bytes(files[1].read_bytes()[:1000])
        command = ("mosectl", "batch", f"{service.url}/classify", "photos", "labels.csv")
        with box.start_command(*command) as first:
            first.wait_until(lambda: progress.exists() and progress.stat().st_size, "the first results")
        assert "continuing" in box.run(*command, status=5, timeout=900).stderr
        *rows, broken = csv.DictReader((box.directory / "labels.csv").read_text("utf-8-sig").splitlines())
    found = [{"label": row["result.0.label"], "score": float(row["result.0.score"])} for row in rows]
    assert found == [labels[0] for labels in expected]
    assert broken["file"] == "broken.png" and "truncated" in broken["error"]


def test_batches_do_not_change_answers(url, photos, check_batches):
    check_batches(url, [png(photo) for photo in photos], source="--form=file=")
