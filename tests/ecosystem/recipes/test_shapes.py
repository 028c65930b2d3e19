"""The other recipes work with small apps that have the shapes of public services, and with real system packages."""

import contextlib
import hashlib
import io
import json
import struct
from collections import Counter
from pathlib import Path

import numpy
import pytest
from kit import TIMEOUT, fetch, fetch_text
from PIL import Image, ImageDraw
from recipe_steps import (
    MAX_NEW_LINES,
    RECIPES,
    copy_app,
    deploy,
    get,
    new_files,
    post,
    visit_both_replicas,
    write_silence,
)
from websockets.sync.client import connect


def test_recipes_are_short():
    files = {heading: "".join(new_files(heading).values()) for heading in RECIPES}
    lines = {heading: sum(map(bool, text.splitlines())) for heading, text in files.items() if text}
    assert len(lines) == 15 and max(lines.values()) <= MAX_NEW_LINES, lines


def test_a_mosec_script(cluster):
    assert "No module named" in cluster.run("python", "-c", "import numpy", status=1).stderr
    deploy(cluster, "A MOSEC script", copy_app(cluster, "loudness"))
    for url in cluster.urls:
        assert fetch_text(f"{url}/inference", struct.pack("<3h", 1, -7, 3)) == "7"


@pytest.mark.long
def test_a_handler_of_inference_endpoints_has_the_root_of_its_host(cluster):
    deploy(cluster, "A handler of Inference Endpoints", copy_app(cluster, "endpoint"))
    host = {"host": "endpoint.example.com"}

    def visit(url, _other):
        response = post(url, json={"inputs": [1, 2], "parameters": {"factor": 3}}, headers=host)
        assert response.headers["content-type"] == "application/json" and response.json()["scores"] == [3, 6]
        return response.json()["pid"]

    visit_both_replicas(cluster, visit)
    assert fetch(cluster.url, b"{", host | {"content-type": "application/json"}).status == 422
    assert fetch(cluster.url, b"{}").status in (404, 405)


def test_an_app_with_models_keeps_its_other_paths(cluster):
    deploy(cluster, "An app with OpenAI's API", copy_app(cluster, "speech"))

    def visit(url, other):
        response = post(f"{url}/v1/audio/speech", json={"model": "kokoro", "input": "fish"})
        assert response.text == "fˈɪʃ"
        for each in (url, other) * 3:
            assert fetch_text(f"{each}/v1{response.headers['x-download-path']}") == response.text
        assert get(f"{url}/v1/audio/voices") == ["en-us"]
        return response.headers["x-pid"]

    visit_both_replicas(cluster, visit)


@pytest.mark.long
def test_an_app_gets_its_python_and_manages_its_models(cluster):
    deploy(cluster, "An app that needs another Python", copy_app(cluster, "transcription"))
    audio = write_silence(cluster.directory / "audio.wav", 3).read_bytes()

    def visit(url, _other):
        assert [model["id"] for model in get(f"{url}/v1/models")["data"]] == ["whisper"]
        assert post(f"{url}/v1/models/a/b").json() == get(f"{url}/v1/models/a/b") == {"loaded": "a/b"}
        result = post(f"{url}/v1/audio/transcriptions", data={"model": "whisper"}, files={"file": audio}).json()
        assert result["text"] == "3 seconds"
        return result["pid"]

    visit_both_replicas(cluster, visit)


@pytest.mark.long
def test_polls_find_their_task(cluster):
    deploy(cluster, "An app with tasks", copy_app(cluster, "documents"))
    image, file = Image.new("L", (400, 100), "white"), io.BytesIO()
    ImageDraw.Draw(image).text((20, 20), "Paper boat", font_size=48)
    image.save(file, "PNG")

    def visit(url, other):
        task = post(f"{url}/v1/convert", files={"file": file.getvalue()}).json()["task_id"]
        assert {get(f"{each}/v1/status/{task}")["task_id"] for each in (url, other) * 10} == {task}
        result = get(f"{other}/v1/result/{task}")
        assert result["text"] == "Paper boat" and Path(result["library"]).is_relative_to(cluster.directory)
        return result["pid"]

    visit_both_replicas(cluster, visit)


@pytest.mark.long
def test_websockets_at_the_root_fill_both_replicas(cluster):
    deploy(cluster, "A WebSocket server", copy_app(cluster, "live"))
    with contextlib.ExitStack() as stack:
        urls = [url.replace("http", "ws") for url in cluster.urls * 4]
        sockets = [stack.enter_context(connect(url, proxy=None, open_timeout=TIMEOUT)) for url in urls]
        for total in (100, 200):
            for socket in sockets:
                socket.send(bytes(100))
            replies = [json.loads(socket.recv(TIMEOUT)) for socket in sockets]
            assert all(reply["bytes"] == total and "PortAudio" in reply["library"] for reply in replies)
            assert list(Counter(reply["pid"] for reply in replies).values()) == [4, 4]
        assert fetch(f"{cluster.url}/healthz").status == 200


@pytest.mark.long
def test_a_video_of_300_mb_passes_as_a_request_and_as_a_job(cluster):
    deploy(cluster, "A function from file to file", copy_app(cluster, "video"))
    frames = numpy.random.default_rng(0).integers(256, size=(300, 1000, 1000), dtype="u1")
    video = b"FRAME\n".join([b"YUV4MPEG2 W1000 H1000 F25:1 Cmono\n", *frames])
    expected = hashlib.sha256(frames[:, ::-1].tobytes()).digest()
    url, other = cluster.urls
    assert hashlib.sha256(post(f"{url}/inference", files={"file": video}).content).digest() == expected
    job = post(f"{other}/inference", files={"file": video}, headers={"prefer": "respond-async"}).json()["id"]
    status = f"{url}/mosec/jobs/{job}"
    cluster.wait_until(lambda: get(status)["status"] not in ("queued", "running"), "the job's end", timeout=5 * TIMEOUT)
    assert hashlib.sha256(fetch(f"{status}/result").body).digest() == expected
    assert not list(cluster.directory.glob("*.yuv"))
