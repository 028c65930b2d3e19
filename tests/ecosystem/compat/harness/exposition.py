"""Parses metrics in the Prometheus text format, without values that vary."""

import re
from typing import Any

_SAMPLE = re.compile(r"^([a-zA-Z_:][\w:]*)(?:\{(.*)\})? (\S+)$")
_LABEL = re.compile(r'(\w+)="((?:[^"\\]|\\.)*)",?')
_SUFFIXES = ("_bucket", "_sum", "_count", "_total")
# Additional metrics of this project.
_ADDITIONAL_METRICS = re.compile(r"^(# (HELP|TYPE) )?(mosec_(agent|build|certificate|dispatch|gateway|link)|process)_")

Families = dict[str, dict[str, Any]]


def mosec_lines(text: str) -> list[str]:
    """Returns all lines except those of this project's additional metrics."""
    return [line for line in text.splitlines() if not _ADDITIONAL_METRICS.match(line)]


def has_additional_metrics(text: str) -> bool:
    """Returns whether there are additional metrics of this project."""
    return any(_ADDITIONAL_METRICS.match(line) for line in text.splitlines())


def parse_families(text: str) -> Families:
    """Returns type, help and values of each metric. Omits the sums and bucket counts of histograms, which vary.

    The names of counters have no suffix `_total`, because it is optional in the declaration.
    """
    families_by_name: Families = {}
    for line in mosec_lines(text):
        if line.startswith("# ") and line != "# EOF":
            _, kind, name, rest = line.split(" ", 3)
            families_by_name.setdefault(name.removesuffix("_total"), {})[kind] = rest
        elif match := _SAMPLE.match(line):
            _add(families_by_name, *match.groups(default=""))
    return families_by_name


def _add(families_by_name: Families, name: str, labels: str, value: str) -> None:
    suffix = next((suffix for suffix in _SUFFIXES if name.endswith(suffix)), "")
    base = name.removesuffix(suffix)
    family = families_by_name.setdefault(base if base in families_by_name else name, {})
    pairs = dict(_LABEL.findall(labels))
    bound = pairs.pop("le", None)
    key = ",".join(f"{label}={pairs[label]}" for label in sorted(pairs))
    if suffix == "_bucket":
        family.setdefault(f"bounds {{{key}}}", []).append(bound)
    elif suffix != "_sum":
        family[f"{suffix.removeprefix('_') or 'value'} {{{key}}}"] = float(value)
