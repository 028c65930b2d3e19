"""Runs the whole check."""

from collections.abc import Collection

from mosec._batch_check.send import MAX_CONCURRENCY, MAX_SAMPLES, Sender
from mosec._batch_check.verdict import judge


def check(sender: Sender, concurrency: int, tolerance: float, ignore: Collection[str]) -> str:
    """Returns the report if batches do not change the answers. Otherwise, raises it as an `AssertionError`."""
    if not 2 <= len(sender.samples) <= MAX_SAMPLES:
        raise ValueError(f"expected 2 to {MAX_SAMPLES} samples with different answers, found {len(sender.samples)}")
    for number, sample in enumerate(sender.samples, 1):
        if not sample.body:
            raise ValueError(f"sample {number} is empty: a sample needs a body")
    if type(concurrency) is not int or not 2 <= concurrency <= MAX_CONCURRENCY:
        raise ValueError(f"expected a `concurrency` from 2 to {MAX_CONCURRENCY}, found {concurrency!r}")
    if not isinstance(tolerance, int | float) or not 0 <= tolerance < 1:
        raise ValueError(f"expected a `tolerance` from 0 to below 1, such as 0.05 for 5%, found {tolerance!r}")
    if isinstance(ignore, str):
        ignore = [ignore]
    report = judge(sender.observe(concurrency), tolerance, ignore)
    text = "\n".join(report.lines)
    if report.verdict != "same":
        raise AssertionError(text)
    return text
