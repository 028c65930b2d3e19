"""Runs all queries of the dashboards and rules on a Prometheus server, and reports missing and implausible results.

        .venv/bin/python tests/features/observability/queries.py http://127.0.0.1:9090

The cluster must have served requests within the last minute. Otherwise, many results are not a number.
"""

import argparse
import math
import re
import sys
import urllib.error
from dataclasses import dataclass, replace

from boards import Rule, load_boards, load_queries, load_rules, metrics_in, substitute_variables, with_zeros
from prometheus import PrometheusClient, Series

# Patterns of queries that may have no data, with the reason.
MAY_BE_EMPTY = {
    r"_(pipeline_activity|stage_(needed|wanted)_replicas|held_requests|start_wait_seconds)": "no pipeline scales",
    r"mosec_gateway_(cached_tokens|tokens|usage_missing)_total": "only routes with models count tokens",
    r"mosec_gateway_(oldest_)?job|_pipeline_jobs_": "no route has jobs",
    r"mosec_gateway_webhooks": "no job has a webhook",
    r"mosec_agent_call": "no stage calls another",
    r"mosec_agent_gpu_": "no GPU",
    r'code=~"4\.\.\|5\.\."': "nothing failed",
    r"mosec_gateway_stream": "no streams",
    r"mosec_gateway_rejected_total": "no request was rejected",
    r"mosec_control_plane_rollouts_finished_total": "no rollout has finished",
    r"\(ALERTS": "no alert is firing",
    r"mosec_gateway_key_requests_total": "no request has an API key",
    r"^mosec_control_plane_warning$": "no host has a warning",
    r"batch_limit_requests.* > 1": "no stage forms batches",
}
# Panels whose durations may be years, such as uptimes. Other durations may be at most an hour.
LONG_DURATIONS = {"Uptime", "Oldest job", "Job time"}
HOUR, TEN_YEARS = 3600.0, 10 * 365 * 86400.0
# Minimum and maximum plausible value of each unit. Ratios may be slightly above 1, because their parts are not read at
# the same instant.
PLAUSIBLE = {
    "percentunit": (0.0, 1.05),
    "s": (0.0, HOUR),
    "bytes": (0.0, 1e15),
    "Bps": (0.0, 1e12),
    "reqps": (0.0, 1e7),
    "count": (0.0, 1e7),
    "suffix": (0.0, 1e5),
    "none": (0.0, 1e9),
    "celsius": (0.0, 120.0),
    "watt": (0.0, 2000.0),
}


@dataclass(frozen=True)
class Row:
    """The result of one query."""

    board: str
    panel: str
    query: str
    unit: str
    # Number of series.
    series: int
    # One of the values.
    sample: float | None
    # Begins with "ok" if there is no problem.
    verdict: str

    @property
    def is_ok(self) -> bool:
        return self.verdict.startswith("ok")


def run_queries(url: str, interval: str = "1m") -> list[Row]:
    """Runs all queries on the Prometheus server at `url`."""
    client = PrometheusClient(url, interval)
    patterns = {name: client.variable_patterns(board) for name, board in load_boards().items()}
    rows = []
    for query in load_queries():
        expr = substitute_variables(with_zeros(query.expr), patterns[query.board], interval)
        plausible_range = (0.0, TEN_YEARS) if query.panel in LONG_DURATIONS else PLAUSIBLE[query.unit.partition(":")[0]]
        result = _run_query(client, expr)
        rows.append(_check_result(query.board, query.panel, query.expr, query.unit, result, plausible_range))
    for rule in load_rules():
        rows.append(_check_alert(client, rule) if rule.is_alert else _check_recording_rule(client, rule))
    return rows


def _run_query(client: PrometheusClient, expr: str) -> Series | str:
    """Returns the result, or the error of a rejected query."""
    try:
        return client.query(expr)
    except urllib.error.HTTPError as error:
        return f"{error}: {error.read().decode(errors='replace')}"


def _check_result(
    board: str, panel: str, expr: str, unit: str, result: Series | str, plausible_range: tuple[float, float]
) -> Row:
    if isinstance(result, str):
        return Row(board, panel, expr, unit, 0, None, result)
    last_values = [points[-1][1] for _, points in result]
    finite = [value for value in last_values if math.isfinite(value)]
    sample = finite[0] if finite else None
    return Row(board, panel, expr, unit, len(last_values), sample, _verdict(expr, last_values, finite, plausible_range))


def _verdict(expr: str, last_values: list[float], finite: list[float], plausible_range: tuple[float, float]) -> str:
    if not last_values:
        reasons = [reason for pattern, reason in MAY_BE_EMPTY.items() if re.search(pattern, expr)]
        return f"ok: {reasons[0]}" if reasons else "no data"
    if any(math.isinf(value) for value in last_values):
        return "infinite"
    # Some series may be idle. Grafana shows gaps for them.
    if not finite:
        return "not a number: is the cluster idle?"
    implausible = [value for value in finite if not plausible_range[0] <= value <= plausible_range[1]]
    return f"implausible: {implausible[0]:g}" if implausible else "ok"


def _check_recording_rule(client: PrometheusClient, rule: Rule) -> Row:
    """Checks the values that a recording rule has written."""
    return _check_result(rule.file, rule.name, rule.name, "none", _run_query(client, rule.name), PLAUSIBLE["none"])


def _check_alert(client: PrometheusClient, rule: Rule) -> Row:
    """Checks an alert. If it is not firing, the metrics that it reads must have data."""
    row = _check_result(rule.file, rule.name, rule.expr, "none", _run_query(client, rule.expr), (-math.inf, math.inf))
    if row.verdict != "no data" and not row.verdict.startswith("ok: "):
        return replace(row, verdict="ok: firing") if row.is_ok else row
    missing = [
        metric
        for metric in sorted(metrics_in(rule.expr))
        if not client.query(metric) and not any(re.search(pattern, metric) for pattern in MAY_BE_EMPTY)
    ]
    return replace(row, verdict=f"no data for {missing}" if missing else "ok: not firing")


def format_table(rows: list[Row]) -> str:
    """Formats the rows as a text table."""
    cells = [("DASHBOARD", "PANEL", "QUERY", "UNIT", "SERIES", "SAMPLE", "VERDICT")]
    for row in rows:
        sample = "-" if row.sample is None else f"{row.sample:.4g}"
        query = " ".join(row.query.split())
        short = query if len(query) <= 60 else query[:57] + "..."
        cells.append((row.board, row.panel, short, row.unit, str(row.series), sample, row.verdict))
    widths = [max(len(line[column]) for line in cells) for column in range(6)]
    return "\n".join(
        "  ".join([*(cell.ljust(width) for cell, width in zip(line, widths, strict=False)), line[6]]) for line in cells
    )


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("url", help="base URL of the Prometheus server")
    parser.add_argument("--interval", default="1m", help="value of $__rate_interval (default: %(default)s)")
    parser.add_argument("--failed", action="store_true", help="show only problems")
    args = parser.parse_args()
    rows = run_queries(args.url, args.interval)
    problems = [row for row in rows if not row.is_ok]
    print(format_table(problems if args.failed else rows))
    print(f"{len(rows)} queries, {len(problems)} with problems")
    return 1 if problems else 0


if __name__ == "__main__":
    sys.exit(main())
