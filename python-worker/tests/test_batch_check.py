"""Runs the check of batches with real stages of each kind, in `TestClient` and in `mosectl bench`."""

import json
import re

import pytest
from batch_check_service import Mean, create_server
from kit import Sandbox

from mosec import Server
from mosec.testing import TestClient

pytestmark = pytest.mark.slow
SAMPLES = [[1, 2, 3, 4], [8], [3, 7]]


@pytest.fixture(scope="module")
def client():
    with TestClient(create_server(), "--timeout=10m") as client:
        yield client


def bench(url, *flags, samples=SAMPLES, status=None):
    data = [f"--data={json.dumps(sample)}" for sample in samples]
    with Sandbox() as sandbox:
        return sandbox.run("mosectl", "bench", url, "--check-batches", *data, *flags, status=status)


@pytest.fixture(params=["TestClient", "mosectl"])
def check(request, client):
    """Returns whether the check has passed, and its text."""

    def with_client(path, samples=SAMPLES, client=client, **options):
        try:
            return True, client.check_batches(path, json=samples, **options)
        except (AssertionError, ValueError) as error:
            return False, str(error)

    def with_mosectl(path, samples=SAMPLES, client=client, **options):
        done = bench(client.url + path, *(f"--{name}={value}" for name, value in options.items()), samples=samples)
        return done.returncode == 0, done.stdout + done.stderr

    return with_client if request.param == "TestClient" else with_mosectl


@pytest.mark.parametrize("path", ["/Mean", "/Later", "/Yields", "/Caller", "/Events", "/Steps"])
def test_each_kind_of_stage_passes(check, path):
    passed, text = check(path)
    assert passed, text
    assert re.match(r"Batches do not change the answers of 3 samples.\nStage \S+ ran \d+ of 80 requests together", text)


@pytest.mark.parametrize(
    ("path", "words"),
    [
        ("/WrongPadding", "First: sample 2 has 8.0 alone and 2.0 in a batch, at $.mean.\nLargest difference: 75% in"),
        ("/Swapped", "Return the results in the order of the inputs."),
        ("/SharedState", "It got the answer of sample"),
        ("/NoPadding", "First: sample 1 succeeds alone, but fails in a batch: status 500: inference internal error\n"),
        ("/Random", "The answers vary even without batches"),
        ("/Apart", "ran 0 of 80 requests together with other samples."),
        ("/Single", "No stage of this route shows batches."),
        ("/missing", "404"),
    ],
)
def test_faults_and_missing_batches_do_not_pass(check, path, words):
    passed, text = check(path)
    assert not passed and words in text, text


def test_ids_and_times_are_recognized_and_other_fields_can_be_ignored(check):
    passed, text = check("/Stamped")
    assert not passed and "in a batch, at $.size." in text
    passed, text = check("/Stamped", ignore="size")
    assert passed and "that also vary alone: created, id" in text


def test_the_tolerance_can_be_raised(check):
    assert check("/WrongPadding", [[10] * 9, [-10] * 10], tolerance=0.11)[0]
    assert not check("/WrongPadding", [[10] * 9, [-10] * 10], tolerance=0.09)[0]


def test_an_overload_is_no_difference(check):
    server = Server()
    server.append_worker(Mean, max_batch_size=16, max_wait="300ms")
    with TestClient(server, "--capacity=2") as small:
        passed, text = check("/inference", SAMPLES[:2], client=small)
    assert not passed and "the service cannot take 16 requests at once: lower the option `concurrency`" in text


@pytest.mark.parametrize(
    ("options", "words"),
    [
        ({"samples": [[1]]}, "expected 2 to 1000 samples with different answers, found 1"),
        ({"samples": [[2], [1, 3]]}, "All samples have the same answer."),
        ({"concurrency": 1}, "from 2 to 1024, found"),
        ({"tolerance": 5}, "from 0 to below 1, such as 0.05"),
    ],
)
def test_useless_options_are_explained(check, options, words):
    passed, text = check("/Mean", **options)
    assert not passed and words in text, text


def test_the_client_takes_lists_of_bodies_and_a_decoder(client):
    bodies = [json.dumps(sample) for sample in SAMPLES]
    with pytest.raises(AssertionError, match=r"has 8.0 alone and 2.0 in a batch, at \$\[0\]"):
        client.check_batches("/WrongPadding", content=bodies, decode=lambda body: (json.loads(body)["mean"],))
    with pytest.raises(TypeError, match="expected a list with one body for each sample as `json`, found dict"):
        client.check_batches("/Mean", json={"a": 1, "b": 2})


def test_mosectl_prints_json(client):
    report = json.loads(bench(f"{client.url}/WrongPadding", "-o", "json", status=1).stdout)
    assert report["verdict"] == "different" and report["lines"][0] == "Batches change the answers of 2 of 3 samples."
