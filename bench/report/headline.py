"""Selects the README's figures from the tables of the parts. The cases are fixed, whichever server wins them."""

import re
from typing import NamedTuple

from .results import Results


class Case(NamedTuple):
    title: str
    part: str
    # Patterns for the cells before a figure. If several rows of a table match, the highest figure counts.
    script: str | None
    cluster: str | None
    others: dict[str, str]


def _requests(title: str, part: str, connections: int) -> Case:
    script, cluster, mosec, fastapi = (
        rf"{connections} \| {name}" for name in ("embedded", "cluster", "mosec", "fastapi")
    )
    return Case(title, part, script, cluster, {"MOSEC": mosec, "FastAPI": fastapi})


_CASES = [
    _requests("Echo on 16 connections, requests/s", "echo", 16),
    _requests("Echo on one connection, requests/s", "echo", 1),
    _requests("Uploads of 1 MiB, requests/s", "payloads", 8),
    Case("MiniLM, texts/s", "model", "embedded", None, {"MOSEC": "(?:tuned )?mosec[^|]*", "LitServe": "litserve[^|]*"}),
    Case("Empty jobs/s", "jobs-empty", "Single jobs", None, {"Celery": "Celery[^|]*"}),
    Case(
        "Seconds to start MiniLM with preloaded imports",
        "starts-spare",
        None,
        "preload, from zero",
        {"Ray Serve": "Ray Serve, from zero"},
    ),
]


def summarize(results: Results) -> str:
    lines = ["| Case | `python server.py` | Cluster | Others |", "|---|--:|--:|---|"]
    for case in _CASES:
        if table := re.search(r"(?m)(^\|.*\n)+", results.text(case.part)):
            script, cluster = (_figure(table[0], row) if row else "" for row in (case.script, case.cluster))
            others = "; ".join(f"{name} {_figure(table[0], row)}" for name, row in case.others.items())
            lines.append(f"| {case.title} | {script} | {cluster} | {others} |")
    return "\n".join([*lines, "", results.origin.splitlines()[0]])


def _figure(table: str, row: str) -> str:
    figures: list[str] = re.findall(rf"(?m)^\| {row} \| ([\d,.]+)", table)
    return max(figures, key=lambda figure: float(figure.replace(",", "")), default="not measured")
