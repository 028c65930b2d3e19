"""Compares the results for each tenant with those of a model that has only its adapter."""

import json
import runpy
from pathlib import Path

import numpy
import pytest
from kit import fetch

from examples.conftest import LONG_MODES

HERE = Path(__file__).parent
# The last two are also names in PyTorch and peft.
TENANTS = ["acme", "training", "default"]
TEXTS = ["Thanks!", "My parcel has not arrived, and it was due on Monday.", "café in 東京"]
TOLERANCE = 1e-4


@pytest.fixture(scope="module")
def lora(require_hub):
    names = runpy.run_path(str(HERE / "lora_model.py"))
    require_hub(names["BASE"])
    return names


@pytest.fixture(scope="module")
def adapters(lora, tmp_path_factory):
    directory = tmp_path_factory.mktemp("adapters")
    with pytest.MonkeyPatch.context() as patch:
        patch.syspath_prepend(HERE)
        runpy.run_path(str(HERE / "make_adapters.py"))["make_adapters"](directory, [*TENANTS, "damaged"])
    (directory / "damaged/adapter_model.safetensors").write_text("cut off")
    return directory


@pytest.fixture(scope="module")
def expected(lora, adapters):
    from peft import PeftModel
    from transformers import AutoTokenizer

    tokenizer, results = AutoTokenizer.from_pretrained(lora["BASE"]), {}
    for tenant in TENANTS:
        model = PeftModel.from_pretrained(lora["load_base"](), adapters / tenant)
        for text in TEXTS:
            results[tenant, text] = model(**tokenizer(text, return_tensors="pt")).logits.softmax(-1)[0].tolist()
    return results


def matches(result, expected):
    return [request for request, other in expected.items() if numpy.allclose(result, other, atol=TOLERANCE)]


def classify(service, tenant, text):
    headers = {"x-tenant": tenant, "authorization": f"Bearer {service.key}"}
    return fetch(f"{service.url}/inference", json.dumps(text).encode(), headers)


def test_evictions_and_a_damaged_adapter_change_no_result_and_leave_no_weights(lora, adapters, expected):
    from safetensors import SafetensorError

    model, sizes = lora["LoraModel"](adapters, max_adapters=2), []
    for tenant in TENANTS + TENANTS[::-1]:
        with pytest.raises(SafetensorError):
            model.predict("damaged", TEXTS)
        assert [matches(each, expected) for each in model.predict(tenant, TEXTS)] == [[(tenant, t)] for t in TEXTS]
        sizes.append(model._model.num_parameters())
    assert len(set(sizes[1:])) == 1


@pytest.mark.parametrize("mode", LONG_MODES)
def test_concurrent_tenants_get_their_own_results_and_errors(serve, mode, adapters, expected, map_concurrently):
    errors = {("damaged", "a"): 500, ("unknown", "a"): 404, ("../acme", "a"): 400, ("", "a"): 400, ("acme", 1): 422}
    requests = [*expected, *errors] * 3
    with serve(HERE / "server.py", mode, env={"LORA_ADAPTERS": adapters}) as service:
        responses = map_concurrently(lambda request: classify(service, *request), requests)
    for request, (status, _, body) in zip(requests, responses, strict=True):
        assert status == errors.get(request, 200)
        assert request in errors or matches(json.loads(body), expected) == [request]


@pytest.mark.long
def test_a_key_opens_only_the_adapter_with_its_name(serve, adapters):
    key = "a-key-for-the-tests"
    env = {"LORA_ADAPTERS": adapters, "MOSEC_KEYS": f"{key} name=acme_2"}
    with serve(HERE / "server.py", "standalone", env=env) as service:
        assert [classify(service._replace(key=key), tenant, "a").status for tenant in TENANTS] == [200, 403, 403]


@pytest.mark.long
def test_batches_do_not_change_answers(serve, adapters, check_batches):
    with serve(HERE / "server.py", "standalone", env={"LORA_ADAPTERS": adapters}) as service:
        check_batches(f"{service.url}/inference", TEXTS, "--header=x-tenant: acme")
