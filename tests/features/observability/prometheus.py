"""A client for the HTTP API of Prometheus."""

import json
import re
import urllib.parse
import urllib.request
from dataclasses import dataclass

from boards import substitute_variables, variables

Series = list[tuple[dict[str, str], list[tuple[float, float]]]]


@dataclass(frozen=True)
class PrometheusClient:
    """Sends queries to a Prometheus server."""

    url: str
    # Value of the variable `$__rate_interval`.
    interval: str = "1m"

    def query(self, expr: str) -> Series:
        """Returns each series with its current value."""
        return _parse_series(self._get("query", query=expr))

    def query_at(self, expr: str, time: float) -> Series:
        """Returns each series with its value at a point in time."""
        return _parse_series(self._get("query", query=expr, time=time))

    def query_range(self, expr: str, start: float, end: float, step: float) -> Series:
        """Returns each series with its values in a time range."""
        return _parse_series(self._get("query_range", query=expr, start=start, end=end, step=step))

    def variable_patterns(self, board: dict) -> dict[str, str]:
        """Returns for each variable of a dashboard a pattern that matches all its values, in Grafana's format."""
        patterns: dict[str, str] = {}
        for variable in variables(board):
            metric, label = re.fullmatch(r"label_values\((.*), (\w+)\)", variable["query"]).groups()
            values = self._get(f"label/{label}/values", **{"match[]": substitute_variables(metric, patterns)})
            escaped = [re.escape(value).replace("\\", "\\\\") for value in values]
            patterns[variable["name"]] = f"({'|'.join(escaped)})"
        return patterns

    def _get(self, path: str, **parameters: object):
        url = f"{self.url.rstrip('/')}/api/v1/{path}?{urllib.parse.urlencode(parameters)}"
        with urllib.request.urlopen(url, timeout=30) as response:
            return json.load(response)["data"]


def _parse_series(data: dict) -> Series:
    if data["resultType"] == "scalar":
        return [({}, [_parse_point(data["result"])])]
    return [
        (series["metric"], [_parse_point(point) for point in series.get("values") or [series["value"]]])
        for series in data["result"]
    ]


def _parse_point(pair: list) -> tuple[float, float]:
    return float(pair[0]), float(pair[1])
