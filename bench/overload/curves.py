"""Shows the results of peers.py as a table and as a plot."""

from pathlib import Path
from statistics import median
from typing import NamedTuple

from figures import spread, table


class Curve(NamedTuple):
    server: str
    #: Right answers per second, by load and round.
    rates: list[tuple[float, ...]]
    limit: str = ""

    @property
    def label(self) -> str:
        return f"{self.server}, {self.limit or 'defaults'}"


def format_table(curves: list[Curve], loads: list[float], capacities: list[float]) -> str:
    rows = ([curve.label, *(spread(rounds, ".1f") for rounds in curve.rates)] for curve in curves)
    alone = spread(capacities, ".1f")
    caption = f"The model alone embeds {alone} texts/s. The table has the right answers in time per second."
    return f"{caption}\n\n{table(['Server', *(f'Load {load:g}' for load in loads)], rows)}"


def draw(curves: list[Curve], loads: list[float], capacities: list[float], patience: float, path: Path) -> None:
    from matplotlib.figure import Figure

    figure = Figure(figsize=(10, 5), layout="constrained")
    axes = figure.subplots()
    servers = list(dict.fromkeys(curve.server for curve in curves))
    for curve in curves:
        number = servers.index(curve.server)
        style = f"C{number}{'os^v'[number]}{'--' if curve.limit else '-'}"
        lows, medians, highs = zip(*((min(each), median(each), max(each)) for each in curve.rates), strict=True)
        axes.fill_between(loads, lows, highs, color=f"C{number}", alpha=0.15, linewidth=0)
        axes.plot(loads, medians, style, label=curve.label, linewidth=1.2 if curve.limit else 2.4, clip_on=False)
    axes.axhspan(min(capacities), max(capacities), color="black", alpha=0.07, linewidth=0)
    axes.axhline(median(capacities), color="black", linestyle=":", label="The model alone")
    axes.set(title="all-MiniLM-L6-v2 with random arrivals", xscale="log", ylim=(0, None))
    axes.set(xlabel="Load, as a multiple of the model's capacity", ylabel=f"Right answers/s within {patience:g} s")
    axes.set_xticks(loads, [f"{load:g}" for load in loads])
    axes.minorticks_off()
    axes.grid(alpha=0.3)
    axes.legend(loc="upper left", bbox_to_anchor=(1, 1), frameon=False, handlelength=3)
    figure.savefig(path, dpi=100)
