"""Compares the token counts of the gateway with those of a client."""

import contextlib
from collections import Counter

from documented import URL
from kit import WaitTimeout, fetch_text, wait_until
from prometheus_client.parser import text_string_to_metric_families


class TokenCounts:
    def __init__(self) -> None:
        self._before = _read()

    def assert_added(self, **by_model: tuple[int, int]) -> None:
        """Checks that exactly these input and output tokens were counted for the key `app` since the last check."""
        expected: Counter[tuple[str, ...]] = Counter()
        for model, (read, written) in by_model.items():
            assert read > 0, f"the client has reported no input tokens for {model}"
            expected.update({("app", model, "input"): read, ("app", model, "output"): written})
        # A client can have the whole response before the gateway counts it.
        with contextlib.suppress(WaitTimeout):
            wait_until(lambda: _read() - self._before == expected, "the token counts", timeout=20)
        added = _read() - self._before
        assert added == expected, f"the gateway has counted {added}, expected {expected}"
        self._before += added


def _read() -> Counter[tuple[str, ...]]:
    lines = [
        line for line in fetch_text(f"{URL}/metrics").splitlines() if line.startswith("mosec_gateway_tokens_total")
    ]
    samples = [sample for family in text_string_to_metric_families("\n".join(lines)) for sample in family.samples]
    return Counter(
        {(each.labels["key"], each.labels["model"], each.labels["kind"]): int(each.value) for each in samples}
    )
