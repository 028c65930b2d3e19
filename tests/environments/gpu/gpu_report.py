"""Collects the results of the checks, and writes them as Markdown."""

import re
from pathlib import Path

# A bug report on GitHub may have 65,536 characters.
_MAX_ERROR_CHARACTERS = 6000


class Report:
    def __init__(self, machine: dict[str, str]) -> None:
        self._machine = machine
        self._rows: list[str] = []
        self._errors: list[str] = []

    @property
    def has_failures(self) -> bool:
        return bool(self._errors)

    def add(self, name: str, result: str, findings: list[str], error: str | None = None) -> None:
        cell = "; ".join(findings).replace("|", "\\|").replace("\n", " ")
        self._rows.append(f"| {name} | {result} | {cell} |")
        if error is not None:
            self._errors.append(f"### {name}\n\n````text\n{_shorten(error)}\n````\n")

    def to_markdown(self) -> str:
        lines = ["## Results of `make test-gpu`", ""]
        lines += [f"- {name}: {value}" for name, value in self._machine.items()]
        lines += ["", "| Check | Result | Findings |", "|---|---|---|", *self._rows, "", *self._errors]
        return _without_private_names("\n".join(lines))


def _shorten(text: str) -> str:
    half = _MAX_ERROR_CHARACTERS // 2
    return text.strip() if len(text) <= 2 * half else f"{text[:half]}\n[...]\n{text[-half:].rstrip()}"


def _without_private_names(text: str) -> str:
    """Removes the user's home directory, and most of each UUID, because it is a serial number."""
    if Path.home().name:
        text = text.replace(f"{Path.home()}/", "~/")
    return re.sub(r"(GPU-[0-9a-f]{4})[0-9a-f-]{32}", r"\1...", text)
