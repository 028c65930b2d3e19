"""Decides whether batches change answers, and writes the report. Pure."""

import json
import math
from collections.abc import Callable, Collection, Sequence
from dataclasses import replace
from typing import Any, NamedTuple

from mosec._batch_check.answers import BINARY, Answer
from mosec._batch_check.differences import MISSING, Difference, Field, Scales, field_of, without
from mosec._batch_check.incidental import is_incidental
from mosec._batch_check.sharing import Sharing

# An answer belongs to another sample if it is this many times as close to that one.
_CLOSER = 10
# Rounding in float32 stays far below this difference.
_FLOAT32_LIMIT = 0.001
_MAX_VALUE_CHARACTERS = 60

_RANDOM_HINT = (
    "Call `eval()` on a PyTorch model, turn off sampling, or give each request a seed. "
    "If this field may vary, add its name to the option `ignore`."
)
_DIFFERENT_HINT = (
    "Check the padding and its mask, `eval()`, and each operation across the first axis. "
    "If the difference is harmless, use the option `tolerance` or `ignore`."
)
_FLOAT32_HINT = (
    "Rounding explains this only in a model with 16 bits or fewer. With float32, set the option `tolerance` to 0.001."
)
_SWAP_HINT = "Return the results in the order of the inputs."
_BINARY_HINT = "Rounding can also change binary data, so compare the decoded values."
_FEW_BATCHES_HINT = (
    "Raise `max_wait` or the option `concurrency`, and use samples that can share a batch, "
    "such as short lists or tensors of one shape."
)
_NO_STAGE = (
    "No stage of this route shows batches. Set `max_batch_size`. "
    "A gateway with `--admin` hides batches, and a cluster hides those of a later `SSEWorker`."
)


class Observations(NamedTuple):
    names: Sequence[str]
    #: In the order of time. Begins with one answer for each sample, in their order.
    alone: Sequence[Answer]
    #: The answers of each burst.
    together: Sequence[Sequence[Answer]]
    sharing: Sequence[Sharing]


class Report(NamedTuple):
    #: `same`, `different`, `random` or `unknown`.
    verdict: str
    lines: list[str]


class _Finding(NamedTuple):
    """The largest difference between an answer and the first one of its sample."""

    sample: int
    difference: Difference
    #: The sample whose answer it is.
    swapped_with: int | None = None
    error: str | None = None


def judge(seen: Observations, tolerance: float, ignore: Collection[str]) -> Report:
    seen = _without_fields(seen, lambda field: field[-1] in ignore)
    incidental = _incidental_fields(seen)
    seen = _without_fields(seen, incidental.__contains__)
    report = _Judge(seen, tolerance).report()
    if incidental:
        names = ", ".join(sorted(".".join(field) for field in incidental))
        report.lines.append(f"Ignored as IDs, counters or times that also vary alone: {names}")
    return report


def _without_fields(seen: Observations, is_ignored: Callable[[Field], bool]) -> Observations:
    def reduce(answers: Sequence[Answer]) -> list[Answer]:
        return [replace(answer, value=without(answer.value, is_ignored)) for answer in answers]

    return seen._replace(alone=reduce(seen.alone), together=[reduce(burst) for burst in seen.together])


def _incidental_fields(seen: Observations) -> set[Field]:
    scales = Scales(())
    varying = set()
    for answer in seen.alone:
        for difference in scales.differences(seen.alone[answer.sample].value, answer.value):
            varying.add(field_of(difference.place))
    values = [answer.value for answer in seen.alone]
    return {field for field in varying if is_incidental(field, values)}


class _Judge:
    def __init__(self, seen: Observations, tolerance: float) -> None:
        self._seen = seen
        self._tolerance = tolerance
        # Equal inputs are rounded in the same way, and a swap is no rounding. For both, only this much is permitted.
        self._noise = tolerance / 10
        self._expected = [answer.value for answer in seen.alone[: len(seen.names)]]
        self._scales = Scales(self._expected)

    def report(self) -> Report:
        alone = [finding for answer in self._seen.alone if (finding := self._compare(answer, ()))]
        if varying := [finding for finding in alone if finding.difference.size > self._noise]:
            return self._random(varying)
        findings = [
            finding for burst in self._seen.together for answer in burst if (finding := self._compare(answer, burst))
        ]
        if faults := [finding for finding in findings if self._is_fault(finding)]:
            return self._different(faults, findings)
        if doubts := self._doubts():
            return Report("unknown", ["Cannot tell whether batches change the answers.", *doubts])
        lines = [f"Batches do not change the answers of {len(self._expected)} samples."]
        lines += map(_describe_sharing, self._seen.sharing)
        lines.append(self._describe_largest(findings))
        if any(finding.difference.size > _FLOAT32_LIMIT for finding in findings):
            lines.append(_FLOAT32_HINT)
        return Report("same", lines)

    def _compare(self, answer: Answer, burst: Sequence[Answer]) -> _Finding | None:
        if answer.error is not None:
            return _Finding(answer.sample, Difference(math.inf, (), None, None), error=answer.error)
        difference = self._scales.largest(self._expected[answer.sample], answer.value)
        if difference is None:
            return None
        if difference.size > self._noise:
            limit = min(difference.size / _CLOSER, self._tolerance)
            for other in sorted({neighbor.sample for neighbor in burst} - {answer.sample}):
                if self._scales.are_within(limit, self._expected[other], answer.value):
                    return _Finding(answer.sample, difference, swapped_with=other)
        return _Finding(answer.sample, difference)

    def _is_fault(self, finding: _Finding) -> bool:
        return finding.difference.size > self._tolerance or finding.swapped_with is not None

    def _random(self, varying: list[_Finding]) -> Report:
        first = _first(varying)
        lines = [
            "The answers vary even without batches, so batches cannot be checked.",
            f"First: {self._describe(first, 'once', 'another time')}",
            _RANDOM_HINT,
        ]
        return Report("random", lines)

    def _different(self, faults: list[_Finding], findings: list[_Finding]) -> Report:
        first = _first(faults)
        changed = len({fault.sample for fault in faults})
        lines = [
            f"Batches change the answers of {changed} of {len(self._expected)} samples.",
            f"First: {self._describe(first, 'alone', 'in a batch')}",
        ]
        if any(math.isfinite(finding.difference.size) for finding in findings):
            lines.append(self._describe_largest(findings))
        if first.swapped_with is not None:
            lines.append(f"It got the answer of {self._seen.names[first.swapped_with]}. {_SWAP_HINT}")
        elif _is_binary(first.difference.found):
            lines.append(_BINARY_HINT)
        else:
            lines.append(_DIFFERENT_HINT)
        return Report("different", lines)

    def _doubts(self) -> list[str]:
        """Returns the reasons why equal answers prove nothing."""
        first, *others = self._expected
        if all(self._scales.are_within(self._noise, first, other) for other in others):
            return ["All samples have the same answer. Add samples with other answers."]
        if not self._seen.sharing:
            return [_NO_STAGE]
        if unconfirmed := [sharing for sharing in self._seen.sharing if not sharing.is_confirmed]:
            return [*map(_describe_sharing, unconfirmed), _FEW_BATCHES_HINT]
        return []

    def _describe(self, finding: _Finding, first_case: str, second_case: str) -> str:
        name = self._seen.names[finding.sample]
        if finding.error is not None:
            return f"{name} succeeds {first_case}, but fails {second_case}: {finding.error}"
        _, _, expected, found = finding.difference
        place = _describe_place(finding.difference)
        return f"{name} has {_show(expected)} {first_case} and {_show(found)} {second_case}{place}."

    def _describe_largest(self, findings: list[_Finding]) -> str:
        numeric = [finding for finding in findings if math.isfinite(finding.difference.size)]
        if not numeric:
            return "Largest difference: none."
        largest = max(numeric, key=lambda finding: finding.difference.size)
        size = _percent(largest.difference.size)
        place = f"{self._seen.names[largest.sample]}{_describe_place(largest.difference)}"
        return f"Largest difference: {size} in {place}. The tolerance is {_percent(self._tolerance)}."


def _first(findings: list[_Finding]) -> _Finding:
    """Returns the largest finding of the first sample."""
    return min(findings, key=lambda finding: (finding.sample, -finding.difference.size))


def _describe_sharing(sharing: Sharing) -> str:
    return f"Stage {sharing.stage} ran {sharing.shared} of {sharing.requests} requests together with other samples."


def _describe_place(difference: Difference) -> str:
    steps = [f"[{step}]" if isinstance(step, int) else f".{step}" for step in difference.place]
    return f", at ${''.join(steps)}" if steps else ""


def _is_binary(value: Any) -> bool:
    return isinstance(value, str) and value.startswith(BINARY)


def _show(value: Any) -> str:
    if value is MISSING:
        return "nothing"
    if _is_binary(value):
        return str(value)
    if isinstance(value, list):
        return f"a list of {len(value)}"
    if isinstance(value, dict):
        return "an object"
    if isinstance(value, float):
        value = float(f"{value:.5e}")
    text = json.dumps(value, ensure_ascii=False)
    return text if len(text) <= _MAX_VALUE_CHARACTERS else f"{text[:_MAX_VALUE_CHARACTERS]}..."


def _percent(share: float) -> str:
    if 0 < share < 1e-5:
        return "less than 0.001%"
    return f"{float(f'{share * 100:.1e}'):g}%"
