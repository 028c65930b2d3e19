"""Formats the results of the benchmarks. A table of the report has at most five columns; details go to the log."""

import statistics
import sys
from collections.abc import Iterable, Sequence


def spread(values: Iterable[float], style: str = ",.0f") -> str:
    """Returns the median with the range in brackets, or alone if both ends look the same."""
    ordered = sorted(values)
    low, middle, high = (format(value, style) for value in (ordered[0], statistics.median(ordered), ordered[-1]))
    return middle if low == high else f"{middle} ({low} to {high})"


def ratio(values: Iterable[float], references: Iterable[float]) -> str:
    """Returns the spread of the ratios, each of which compares two values of the same round."""
    return spread((value / reference for value, reference in zip(values, references, strict=True)), ".2f")


def table(columns: Sequence[str], rows: Iterable[Sequence[object]], labels: int = 1) -> str:
    """Returns Markdown that ends with a line break. The first `labels` columns have text, and the others figures."""
    head, *body = (f"| {' | '.join(map(str, cells))} |" for cells in [columns, *rows])
    return "\n".join([head, "|" + "---|" * labels + "--:|" * (len(columns) - labels), *body, ""])


def log(*details: object) -> None:
    print(*details, file=sys.stderr, flush=True)
