"""Draws a picture of each dashboard with data from a Prometheus server.

        .venv/bin/python tests/features/observability/pictures.py http://127.0.0.1:9090 --minutes 10

Uses Matplotlib instead of Grafana. Panels, positions, queries, units, thresholds and legends come from the dashboard
files.
"""

import argparse
import math
import re
import time
from collections.abc import Callable
from datetime import datetime
from pathlib import Path

import matplotlib

matplotlib.use("Agg")
import matplotlib.dates as dates  # noqa: E402  the backend must be selected first
import matplotlib.pyplot as plt  # noqa: E402
from boards import ROOT, find_override, label_columns, load_boards, substitute_variables, value_columns  # noqa: E402
from matplotlib.axes import Axes  # noqa: E402
from matplotlib.figure import Figure  # noqa: E402
from matplotlib.ticker import FuncFormatter, MaxNLocator, MultipleLocator  # noqa: E402
from prometheus import PrometheusClient, Series  # noqa: E402
from units import format_value  # noqa: E402

BACKGROUND, PANEL, BORDER, TEXT, GRAY = "#111217", "#181b1f", "#2b2f36", "#d5d6db", "#8e9097"
# Grafana's classic palette and its named threshold colors.
PALETTE = ["#73bf69", "#f2cc0c", "#5794f2", "#ff9830", "#f2495c", "#b877d9", "#8ab8ff", "#96d98d", "#ffb357", "#ff7383"]
THRESHOLD_COLORS = {
    "green": "#73bf69",
    "yellow": "#fade2a",
    "orange": "#ff9830",
    "red": "#f2495c",
    "blue": "#5794f2",
    "light-blue": "#8ab8ff",
    "purple": "#b877d9",
}
# Size of a grid unit in inches. A dashboard is 24 units wide.
UNIT_WIDTH, UNIT_HEIGHT = 0.8, 0.38
# Height of a panel's title and of a line of the legend, in inches.
TITLE_HEIGHT, LEGEND_LINE_HEIGHT = 0.30, 0.19
# Maximum number of series in a legend.
MAX_LEGEND_ENTRIES = 6
# Maximum number of data points per series.
MAX_POINTS = 240


class Picture:
    """A dashboard that is being drawn."""

    def __init__(self, board: dict, client: PrometheusClient, end: float, minutes: float) -> None:
        self.board, self.client, self.end = board, client, end
        self.start = self.end - minutes * 60
        self.values = client.variable_patterns(board)
        self.rows = max(panel["gridPos"]["y"] + panel["gridPos"]["h"] for panel in board["panels"])
        self.height = self.rows * UNIT_HEIGHT + 0.9
        self.figure: Figure = plt.figure(figsize=(24 * UNIT_WIDTH, self.height), facecolor=BACKGROUND)

    def draw(self) -> Figure:
        end = datetime.fromtimestamp(self.end).astimezone().isoformat(sep=" ", timespec="seconds")
        self._draw_text(0.1, 0.3, self.board["title"], size=17, weight="bold")
        self._draw_text(
            0.1, 0.62, f"Drawn from the dashboard's file and real data of {end}, not by Grafana.", color=GRAY
        )
        for panel in self.board["panels"]:
            position = panel["gridPos"]
            left, top = position["x"] * UNIT_WIDTH, position["y"] * UNIT_HEIGHT + 0.8
            if panel["type"] == "row":
                self._draw_text(left + 0.1, top + 0.2, panel["title"], size=13, weight="bold")
                continue
            self._draw_panel(panel, left, top, position["w"] * UNIT_WIDTH, position["h"] * UNIT_HEIGHT)
        return self.figure

    def _draw_panel(self, panel: dict, left: float, top: float, width: float, height: float) -> None:
        frame = self._add_axes(left + 0.04, top + 0.04, width - 0.08, height - 0.08)
        frame.set(xticks=[], yticks=[], facecolor=PANEL)
        for spine in frame.spines.values():
            spine.set_color(BORDER)
        self._draw_text(left + 0.14, top + 0.2, panel["title"], size=10)
        draw: Callable = {
            "timeseries": self._draw_time_series,
            "stat": self._draw_stat,
            "table": self._draw_table,
            "state-timeline": self._draw_state_timeline,
        }[panel["type"]]
        draw(panel, left, top + TITLE_HEIGHT, width, height - TITLE_HEIGHT)

    def _draw_time_series(self, panel: dict, left: float, top: float, width: float, height: float) -> None:
        lines = [line for line in self._series(panel) if any(math.isfinite(value) for _, value in line[1])]
        colors = [_line_color(panel, name, index) for index, (name, _) in enumerate(lines)]
        shown = min(len(lines), MAX_LEGEND_ENTRIES)
        legend_height = (
            0.3 + LEGEND_LINE_HEIGHT * math.ceil(shown / 2) + (LEGEND_LINE_HEIGHT if len(lines) > shown else 0)
        )
        axes = self._add_axes(left + 0.75, top + 0.08, width - 0.95, height - legend_height - 0.2)
        axes.set_facecolor(PANEL)
        self._style_axes(axes, panel["fieldConfig"]["defaults"]["unit"])
        custom = panel["fieldConfig"]["defaults"]["custom"]
        if custom.get("stacking", {}).get("mode") == "normal":
            self._draw_stacked(axes, lines, colors)
        else:
            for color, (_, points) in zip(colors, lines, strict=True):
                axes.plot(*self._coordinates(points), color=color, linewidth=1.1)
        self._set_limits(axes, panel, lines)
        for index, (name, _) in enumerate(lines[:shown]):
            x = left + 0.2 + (index % 2) * (width - 0.3) / 2
            y = top + height - legend_height + 0.36 + (index // 2) * LEGEND_LINE_HEIGHT
            self._draw_text(x, y, "━ ", size=8, color=colors[index])
            self._draw_text(x + 0.2, y, _truncate(name, (width - 0.8) / 2), size=7.5)
        if len(lines) > shown:
            self._draw_text(left + 0.2, top + height - 0.13, f"and {len(lines) - shown} more", size=7.5, color=GRAY)
        if not lines:
            axes.text(0.5, 0.5, "No data", transform=axes.transAxes, color=GRAY, ha="center", va="center")

    def _draw_stacked(self, axes: Axes, lines: list[tuple[str, list[tuple[float, float]]]], colors: list[str]) -> None:
        times = sorted({at for _, points in lines for at, _ in points})
        values = [[_finite_or_zero(dict(points).get(at, 0.0)) for at in times] for _, points in lines]
        if times:
            axes.stackplot([_to_days(at) for at in times], values, colors=colors, alpha=0.75, linewidth=0)

    def _set_limits(self, axes: Axes, panel: dict, lines: list) -> None:
        defaults = panel["fieldConfig"]["defaults"]
        axes.set_xlim(_to_days(self.start), _to_days(self.end))
        axes.set_ylim(bottom=0, top=defaults.get("max") or 1.05 * axes.get_ylim()[1])
        if not lines:
            axes.set_ylim(0, defaults.get("max") or 1)
        top = axes.get_ylim()[1]
        if defaults["unit"] in ("bytes", "Bps") and top > 0:
            axes.yaxis.set_major_locator(MultipleLocator(2 ** math.ceil(math.log2(top / 6))))
        if top <= 0 or top < 1e-12:
            axes.set_ylim(0, 1)
        if defaults["custom"].get("thresholdsStyle", {}).get("mode") == "dashed":
            for step in defaults["thresholds"]["steps"]:
                # As in Grafana, thresholds outside the visible range do not extend the axis.
                if step["value"] is not None and step["value"] <= axes.get_ylim()[1]:
                    axes.axhline(step["value"], color=THRESHOLD_COLORS[step["color"]], linewidth=0.9, linestyle="--")

    def _draw_stat(self, panel: dict, left: float, top: float, width: float, height: float) -> None:
        [target] = panel["targets"]
        series = self.client.query_at(self._substitute(target["expr"]), self.end)
        defaults = panel["fieldConfig"]["defaults"]
        value = series[0][1][-1][1] if series else math.nan
        text, color = defaults.get("noValue", "No data"), GRAY
        if series and math.isfinite(value):
            texts = {
                key: option["text"]
                for mapping in defaults.get("mappings", [])
                for key, option in mapping["options"].items()
            }
            text = texts.get(f"{value:g}") or format_value(value, defaults["unit"], defaults.get("decimals"))
            color = threshold_color(value, defaults["thresholds"]["steps"])
            if panel["options"]["textMode"] == "name":
                text = _series_name(target["legendFormat"], series[0][0])
        self._draw_text(
            left + width / 2, top + height / 2 - 0.05, text, size=22, color=color, ha="center", weight="bold"
        )

    def _draw_table(self, panel: dict, left: float, top: float, width: float, height: float) -> None:
        titles = list(label_columns(panel).values()) + list(value_columns(panel).values())
        rows = self._table_rows(panel)
        column_width = (width - 0.4) / (len(titles) or 1)
        for index, title in enumerate(titles):
            x = left + 0.2 + index * column_width
            self._draw_text(x, top + 0.2, _truncate(title, column_width), size=9, color="#6e9fff", weight="bold")
        max_rows = int((height - 0.4) / 0.27)
        for row, cells in enumerate(rows[:max_rows]):
            for index, (text, color) in enumerate(cells):
                x, y = left + 0.2 + index * column_width, top + 0.48 + row * 0.27
                self._draw_text(x, y, _truncate(text, column_width), size=9, color=color)
        if not rows:
            self._draw_text(left + width / 2, top + height / 2, "No data", color=GRAY, ha="center")

    def _table_rows(self, panel: dict) -> list[list[tuple[str, str]]]:
        """Returns the text and color of each cell: first the labels, then the value of each query."""
        label_names, titles = label_columns(panel), value_columns(panel)
        values_by_labels: dict[tuple[str, ...], dict[str, float]] = {}
        for target in panel["targets"]:
            for labels, points in self.client.query_at(self._substitute(target["expr"]), self.end):
                key = tuple(labels.get(name, "") for name in label_names)
                values_by_labels.setdefault(key, {})[target["refId"]] = points[-1][1]
        rows = []
        for key, values in sorted(values_by_labels.items()):
            cells = [(text, TEXT) for text in key]
            for ref, title in titles.items():
                value = values.get(ref, math.nan)
                steps = (find_override(panel, title, "thresholds") or {}).get("steps")
                color = threshold_color(value, steps) if steps else TEXT
                unit, decimals = find_override(panel, title, "unit"), find_override(panel, title, "decimals")
                cells.append((format_value(value, unit, decimals), color) if math.isfinite(value) else ("-", GRAY))
            rows.append(cells)
        return rows

    def _draw_state_timeline(self, panel: dict, left: float, top: float, width: float, height: float) -> None:
        [mapping] = panel["fieldConfig"]["defaults"]["mappings"]
        states = {float(key): option for key, option in mapping["options"].items()}
        colors = {key: THRESHOLD_COLORS.get(state["color"], state["color"]) for key, state in states.items()}
        axes = self._add_axes(left + 1.2, top + 0.1, width - 1.4, height - 0.75)
        axes.set_facecolor(PANEL)
        self._style_axes(axes, "none")
        lines = self._series(panel)
        step = self._step() / 86400
        for index, (_, points) in enumerate(lines):
            for at, value in points:
                axes.broken_barh(
                    [(_to_days(at), step * 1.02)], (index - 0.4, 0.8), color=colors.get(value, GRAY), linewidth=0
                )
        axes.set_yticks(range(len(lines)), [name for name, _ in lines])
        axes.set_xlim(_to_days(self.start), _to_days(self.end))
        axes.set_ylim(len(lines) - 0.4, -0.6)
        axes.grid(False)
        x = left + 0.2
        for key, state in states.items():
            self._draw_text(x, top + height - 0.18, "■", size=9, color=colors[key])
            self._draw_text(x + 0.18, top + height - 0.18, state["text"], size=8)
            x += 0.9

    def _series(self, panel: dict) -> list[tuple[str, list[tuple[float, float]]]]:
        """Returns the names and points of a panel's series."""
        lines = []
        for target in panel["targets"]:
            series: Series = self.client.query_range(
                self._substitute(target["expr"]), self.start, self.end, self._step()
            )
            lines += [(_series_name(target.get("legendFormat", ""), labels), points) for labels, points in series]
        return lines

    def _step(self) -> float:
        return max(5.0, (self.end - self.start) / MAX_POINTS)

    def _substitute(self, expr: str) -> str:
        return substitute_variables(expr, self.values, self.client.interval)

    def _coordinates(self, points: list[tuple[float, float]]) -> tuple[list[float], list[float]]:
        """Returns the x and y coordinates of points, with gaps for missing and infinite values."""
        xs, ys, last = [], [], None
        for at, value in points:
            if last is not None and at - last > 1.5 * self._step():
                xs.append(_to_days(last))
                ys.append(math.nan)
            xs.append(_to_days(at))
            ys.append(value if math.isfinite(value) else math.nan)
            last = at
        return xs, ys

    def _style_axes(self, axes: Axes, unit: str) -> None:
        axes.tick_params(colors=GRAY, labelsize=7.5, length=0)
        axes.grid(True, color=BORDER, linewidth=0.6)
        axes.yaxis.set_major_locator(MaxNLocator(5))
        axes.yaxis.set_major_formatter(FuncFormatter(lambda value, _: format_value(value, unit)))
        ticks = dates.AutoDateLocator(minticks=4, maxticks=8)
        ticks.intervald[dates.MINUTELY] = [1, 2, 5, 10, 15, 30]
        axes.xaxis.set_major_locator(ticks)
        axes.xaxis.set_major_formatter(dates.DateFormatter("%H:%M", tz=datetime.now().astimezone().tzinfo))
        for spine in axes.spines.values():
            spine.set_visible(False)

    def _add_axes(self, left: float, top: float, width: float, height: float) -> Axes:
        """Returns axes at a position in inches from the upper left corner."""
        total = 24 * UNIT_WIDTH
        return self.figure.add_axes(
            (left / total, 1 - (top + height) / self.height, width / total, height / self.height)
        )

    def _draw_text(
        self, left: float, top: float, text: str, size: float = 9, color: str = TEXT, **more: object
    ) -> None:
        x, y = left / (24 * UNIT_WIDTH), 1 - top / self.height
        # Names may contain dollar signs, which must not be parsed as formulas.
        self.figure.text(x, y, text, fontsize=size, color=color, va="center", parse_math=False, **more)


def threshold_color(value: float, steps: list[dict]) -> str:
    """Returns the color of the last threshold that a value has reached."""
    reached = [step["color"] for step in steps if step["value"] is None or value >= step["value"]]
    return THRESHOLD_COLORS.get(reached[-1], TEXT) if reached and math.isfinite(value) else TEXT


def _line_color(panel: dict, name: str, index: int) -> str:
    """Returns the color that the panel sets for a series, or the next color of the palette."""
    fixed = find_override(panel, name, "color")
    return THRESHOLD_COLORS.get(fixed["fixedColor"], fixed["fixedColor"]) if fixed else PALETTE[index % len(PALETTE)]


def _series_name(template: str, labels: dict[str, str]) -> str:
    if not template:
        return ", ".join(f"{name}={value}" for name, value in labels.items() if name != "__name__") or "value"
    return re.sub(r"{{(\w+)}}", lambda match: labels.get(match[1], ""), template)


def _truncate(text: str, inches: float) -> str:
    max_length = max(4, int(inches / 0.075))
    return text if len(text) <= max_length else text[: max_length - 1] + "…"


def _finite_or_zero(value: float) -> float:
    return value if math.isfinite(value) else 0.0


def _to_days(at: float) -> float:
    return at / 86400


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("url", help="base URL of the Prometheus server")
    parser.add_argument(
        "--minutes", type=float, default=10, help="length of the time range in minutes (default: %(default)s)"
    )
    parser.add_argument(
        "--ago", type=float, default=0, help="end of the time range, in minutes ago (default: %(default)s)"
    )
    parser.add_argument("--interval", default="20s", help="value of $__rate_interval (default: %(default)s)")
    parser.add_argument("--out", type=Path, default=ROOT / "docs/img", help="directory for the images")
    args = parser.parse_args()
    args.out.mkdir(parents=True, exist_ok=True)
    end = time.time() - args.ago * 60
    for name, board in load_boards().items():
        path = args.out / f"dashboard-{name}.png"
        figure = Picture(board, PrometheusClient(args.url, args.interval), end, args.minutes).draw()
        figure.savefig(path, dpi=80, facecolor=BACKGROUND)
        plt.close(figure)
        print(path)


if __name__ == "__main__":
    main()
