"""Tests the pipelines that have Python workers. `make demo-models` runs the whole example."""

from pathlib import Path

import pytest
import yaml
from kit import Cluster, call, wait_until
from openai import OpenAI

PIPELINES = Path(__file__).with_name("pipelines")


def ask(url, model):
    from many_models.checks import DOCUMENTS, QUESTIONS, speak

    question = QUESTIONS["France"]
    if model == "minilm":
        return call(f"{url}/embeddings", {"model": model, "input": DOCUMENTS})["data"]
    if model == "ms-marco":
        return call(f"{url}/rerank", {"model": model, "query": question, "documents": DOCUMENTS})["results"]
    with OpenAI(base_url=url, api_key="unused") as client:
        return client.audio.transcriptions.create(model=model, file=("question.wav", speak(question))).text


@pytest.mark.long
@pytest.mark.parametrize("model", ["minilm", "ms-marco", "whisper-tiny"])
def test_preload_does_not_change_results(model, require_hub, monkeypatch):
    manifest = yaml.safe_load((PIPELINES / f"{model}.yaml").read_text())
    manifest["source"] = (PIPELINES / manifest["source"]).resolve()
    monkeypatch.syspath_prepend(manifest["source"])
    [stage], results = manifest["stages"], []
    require_hub(stage["model_files"][0]["repo"])
    with Cluster(env={"OMP_NUM_THREADS": "2"}) as cluster:
        cluster.up("--data-dir=data", *["--gpu=fake:24GiB"] * 2)
        for is_on in (False, True):
            stage["preload"] = is_on
            cluster.deploy(manifest)
            results.append(ask(f"{cluster.url}/v1", model))
        [template] = wait_until(lambda: cluster.status()["pipelines"][-1].get("templates"), "the template")
        cluster.stop("up")
    assert template["refusal"] is None
    assert results[0] and results[0] == results[1]
