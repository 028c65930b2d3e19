"""Tests the pure parts of the check of batches. The Rust form runs the same cases, so both have the same words."""

import json

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from kit import ROOT

from mosec._batch_check.answers import Answer, decode
from mosec._batch_check.send import plan_bursts
from mosec._batch_check.sharing import Burst, Sharing, Trace, count_sharing
from mosec._batch_check.verdict import Observations, judge

CASES = json.loads((ROOT / "crates/client-tools/src/bench/batch_check/cases.json").read_text("utf-8"))
quick = settings(max_examples=50, derandomize=True, deadline=None, database=None)


def to_answers(values, samples):
    """`values`: one for each sample, again and again. An object with `$error` stands for a failure."""
    errors = [value.get("$error") if isinstance(value, dict) else None for value in values]
    return [Answer(index % samples, value, errors[index]) for index, value in enumerate(values)]


def observations(alone, together, shared=(80,)):
    names = [f"sample {index + 1}" for index in range(len(together))]
    sharing = [Sharing("model", count, 80) for count in shared]
    return Observations(names, to_answers(alone, len(names)), [to_answers(together, len(names))], sharing)


@pytest.mark.parametrize("case", CASES["verdicts"], ids=lambda case: case["name"])
def test_answers_get_their_verdict_and_words(case):
    seen = observations(case["alone"], case["together"], case.get("shared", [80]))
    assert judge(seen, case.get("tolerance", 0.05), case.get("ignore", []))._asdict() == case["report"]


@pytest.mark.parametrize("case", CASES["bodies"])
def test_bodies_are_decoded(case):
    body = case["text"].encode() if "text" in case else bytes.fromhex(case["hex"])
    assert decode(case["content_type"], body) == case["value"]


@pytest.mark.parametrize("case", CASES["sharing"], ids=lambda case: case["name"])
def test_only_real_batches_count(case):
    defaults = {"replicas": 1, "max_batch_size": 1, "max_concurrency": None, "has_calls": False}
    stages = case["stages"] and [defaults | stage for stage in case["stages"]]
    burst = Burst([Trace(*trace) for trace in case["traces"]], 10)
    metrics = tuple("\n".join(lines) for lines in case.get("metrics", [[], []]))
    assert [[each.stage, each.shared] for each in count_sharing(stages, [burst], metrics)] == case["shared"]


@quick
@given(st.integers(2, 100), st.integers(2, 40))
def test_each_order_has_every_sample_in_full_bursts(samples, concurrency):
    bursts = plan_bursts(samples, concurrency)
    assert {len(burst) for burst in bursts} == {concurrency}
    for order in np.reshape(bursts, (5, -1)):
        assert set(order) == set(range(samples))


@quick
@given(st.integers(0, 2**32), st.sampled_from([1, 3, 100]), st.sampled_from([0.01, 1, 100]))
def test_float16_passes_and_a_swap_does_not(seed, outputs, scale):
    """The same sums of a linear layer are rounded in two ways."""
    random = np.random.default_rng(seed)
    inputs, weights = random.normal(size=(8, 64)), random.normal(size=(64, outputs)) * scale / 8
    alone = (inputs @ weights).astype(np.float16)
    together = sum((inputs[:, part::4] @ weights[part::4]).astype(np.float16) for part in range(4))
    assert judge(observations(alone.tolist(), together.tolist()), 0.05, ()).verdict == "same"
    assert judge(observations(alone.tolist(), together[::-1].tolist()), 0.05, ()).verdict == "different"
