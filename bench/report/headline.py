"""Selects the README's figures from the tables of the parts. The cases are fixed, whichever server wins them."""

import re
from typing import NamedTuple

from figures import table

from .results import Results


class Case(NamedTuple):
    title: str
    part: str
    column: str
    # Patterns for the labels of a row, joined by commas. If several rows match, the highest figure counts.
    script: str | None
    cluster: str | None
    others: dict[str, str]
    # Text in or before the head of the table, if it is not the part's first one.
    start: str = ""


def _hosts(title: str, start: str) -> Case:
    others = {"MOSEC behind nginx": "MOSEC behind nginx", "MOSEC on one host": "MOSEC, one host"}
    return Case(f"{title} as if between hosts, requests/s", "hosts", "requests/s", None, "cluster", others, start)


def _echo(title: str, connections: int) -> Case:
    others, start = {"MOSEC": "mosec", "FastAPI": "fastapi"}, f"| Connections: {connections} |"
    return Case(f"Echo on {title}, requests/s", "echo", "Requests/s", "embedded", "cluster", others, start)


def _overload(title: str, settings: str) -> Case:
    others = {name: f"{name}, {settings}" for name in ("MOSEC", "LitServe", "Ray Serve")}
    return Case(title, "overload", "Load 2", "This project, defaults", None, others)


def _fleet(title: str, column: str) -> Case:
    return Case(f"Two stages on a fleet, {title}", "fleet", column, None, "chain", {"Ray Serve": "chain, Ray Serve.*"})


def _prefixes(title: str, suffix: str) -> Case:
    others = {"SGLang's gateway": f"many-prompts, smg{suffix}", "round robin": "many-prompts, round robin"}
    return Case(title, "prefixes", "Cached input tokens, %", None, f"many-prompts, prefix{suffix}", others)


_CASES = [
    Case(
        "MiniLM, all servers tuned, texts/s",
        "model",
        "Texts/s",
        "embedded",
        "cluster",
        {"MOSEC": ".*mosec.*", "LitServe": ".*litserve.*"},
    ),
    _overload("MiniLM at twice its capacity, answers in time/s", "defaults"),
    _overload("The same, with the best queue limit for the others", "(?!defaults).*"),
    _fleet("share of the capacity", "Rate ÷ capacity"),
    _fleet("ideal p99 divided by the measured one", "p99, ideal ÷ measured"),
    _prefixes("Prompt tokens found in simulated caches, %", ""),
    _prefixes("The same with two gateways", ", two gateways"),
    _hosts("100 bytes", "**100 bytes, connections: 64**"),
    _hosts("1 MiB", "**1,048,576 bytes, connections: 8**"),
    _echo("16 connections", 16),
    _echo("one connection", 1),
    Case("Empty jobs/s", "jobs-empty", "Jobs/s", "Single jobs.*", None, {"Celery": "Celery.*"}),
    Case(
        "Seconds to start MiniLM with preloaded imports",
        "starts",
        "Seconds",
        None,
        "preload, from zero",
        {"Ray Serve": "Ray Serve, from zero"},
    ),
]


def summarize(results: Results) -> str:
    rows = []
    for case in _CASES:
        if medians := _medians(results.text(case.part), case):
            script, cluster = (_best(medians, row) if row else "" for row in (case.script, case.cluster))
            others = "; ".join(f"{name} {_best(medians, row)}" for name, row in case.others.items())
            rows.append([case.title, script, cluster, others])
    return f"{table(['Case', '`python server.py`', 'Cluster', 'Others'], rows)}\n{results.origin.splitlines()[0]}"


def _medians(text: str, case: Case) -> dict[str, str]:
    """Returns the case's column by the labels of each row, or nothing if the text lacks it."""
    if case.start not in text or not (found := re.search(r"(?m)(^\|.*\n?)+", text[text.index(case.start) :])):
        return {}
    head, rule, *rows = ([cell.strip() for cell in line.split("|")[1:-1]] for line in found[0].splitlines())
    if case.column not in head:
        return {}
    return {", ".join(row[: rule.count("---")]): row[head.index(case.column)].partition(" ")[0] for row in rows}


def _best(medians: dict[str, str], row: str) -> str:
    figures = [figure for name, figure in medians.items() if re.fullmatch(row, name)]
    return max(figures, key=lambda figure: float(figure.replace(",", "")), default="not measured")
