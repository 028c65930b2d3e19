"""Uses the unchanged examples with their real models."""

import json
import math
import os
import signal
import struct

import pytest
from kit import ROOT, Cluster, wait_until
from kit.process import is_running
from pictures_playground import draw_receipt
from playground_steps import MODELS_PYTHON, PLAYGROUND, ask, attach, example, play, record, result, send

pytestmark = pytest.mark.long
TONE = b"".join(struct.pack("<f", math.sin(index * math.tau / 16)) for index in range(16_000))
RECEIPT = object()


@pytest.mark.parametrize(
    ("name", "has_model", "inputs", "expected"),
    [
        ("arrays", False, {"File": TONE}, '"hertz": 1000.0'),
        ("echo", False, {"Body": "[1.0]"}, "[1.0]"),
        ("file_type", False, {"File": RECEIPT}, '"image/png"'),
        ("metrics", False, {"Body": '{"text": "a b"}'}, '"words": 2'),
        ("multi_route", False, {"Insert a file": b"ab", "Body": '{"data": "@input.png"}'}, '"entropy": 1'),
        ("ocr", False, {"File": RECEIPT}, "Harbor Street Bakery"),
        ("typed", False, {"item": "tea", "count": "3", "price": "2.5"}, '"total": 7.5'),
        ("webapp", False, {"picture": RECEIPT}, '"swatches"'),
        ("embedding", True, {"input": "a\nb"}, '"index": 1'),
        ("image_classification", True, {"file": RECEIPT}, '"label"'),
        ("rerank", True, {"query": "a pet", "documents": "a tax\na cat"}, '"relevance_score"'),
        ("steps", True, {"Body": '{"prompt": "What is the capital of France?", "max_tokens": 9}'}, "Paris"),
    ],
)
def test_the_first_view_suits_the_example(page, tmp_path, name, has_model, inputs, expected):
    file = draw_receipt(tmp_path / "input.png")
    with example(tmp_path, name, has_model) as service:
        page.open(service.url + PLAYGROUND)
        for label, value in inputs.items():
            if isinstance(value, bytes):
                file.write_bytes(value)
            if isinstance(value, str):
                page.fill(label, value)
            else:
                attach(page, label, file)
        send(page)
        assert expected in result(page)
        page.assert_accessible()


@pytest.mark.parametrize("name", ["chat", "chat_engine"])
def test_chat(page, tmp_path, name):
    with example(tmp_path, name, has_model=True) as service:
        page.open(service.url + PLAYGROUND)
        page.fill("temperature", "0")
        page.fill("max_tokens", "12")
        # Such a request would start a stopped engine.
        assert not page.run("return performance.getEntries().filter(({name}) => name.includes('/v1/')).length")
        answer = ask(page, "What is the capital of France?")
        assert "Paris" in answer and "tokens/s" in answer
        page.assert_accessible()
        page.click("POST")
        page.click("JSON")
        send(page)
        assert json.loads(result(page))["choices"]


def test_speech_plays_and_is_understood(page, tmp_path):
    page.driver.execute_cdp_cmd("Browser.setDownloadBehavior", {"behavior": "allow", "downloadPath": str(tmp_path)})
    with example(tmp_path, "speech", has_model=True) as service:
        page.open(service.url + PLAYGROUND)
        page.fill("input", "The weather is nice today.")
        send(page)
        assert play(page) > 1
        page.click("Download")
        wait_until((tmp_path / "result.mp3").exists, "the download")
        page.click("/v1/audio/transcriptions")
        attach(page, "file", tmp_path / "result.mp3")
        send(page)
        assert "weather is nice" in json.loads(result(page))["text"]
        page.assert_accessible()


def test_a_long_recording_is_transcribed_as_a_job_through_a_rollout(page, tmp_path):
    def progress():
        return page.run("return document.querySelector('progress')?.value ?? 0")

    with Cluster(env={"OMP_NUM_THREADS": 1}) as cluster:
        cluster.up("--data-dir=data")
        deploy = ("deploy", ROOT / "examples/speech/server.py", "--name=speech", f"--python={MODELS_PYTHON}")
        cluster.mosectl(*deploy)
        page.open(f"{cluster.url}{PLAYGROUND}#/v1/audio/transcriptions")
        attach(page, "file", record(cluster.url, tmp_path / "talk.wav", 55))  # too long for an ordinary request
        page.click("Send")
        wait_until(progress, "the first segment")
        # The pause makes it certain that the job lasts longer than the update.
        speaker, worker = (replica["pid"] for replica in cluster.status()["pipelines"][0]["replicas"])
        os.kill(worker, signal.SIGSTOP)
        cluster.mosectl(*deploy, "--", "--capacity=99")
        wait_until(lambda: not is_running(speaker), "the agent stops the old revision")
        page.driver.refresh()
        before = wait_until(progress, "the job after a reload")
        page.assert_accessible()
        os.kill(worker, signal.SIGCONT)
        wait_until(lambda: before + 0.1 < progress() < 1, "further progress", 600)
        wait_until(lambda: page.find_all("[data-state=complete]"), "the result", 600)
        text = json.loads(result(page))["text"].lower()
        assert text.count("weather is nice") > 45 and "your attention" in text[-100:]
        assert "Attempt" not in page.find("main").text
