"""Shows the results of peers.py as a table and as a plot."""

from pathlib import Path
from typing import NamedTuple


class Curve(NamedTuple):
    server: str
    #: Right answers per second at each load.
    rates: list[float]
    limit: str = ""
    #: The limits that were tried, each with its rate.
    sweep: str = ""
    capacity: float | None = None

    @property
    def label(self) -> str:
        return f"{self.server}, {self.limit or 'defaults'}"


def format_table(curves: list[Curve], loads: list[float], capacity: float) -> str:
    lines = [
        f"The model alone embeds {capacity:.1f} texts/s. The table has the right answers in time per second.\n",
        f"| Server | Waiting clients | {' | '.join(f'Load {load:g}' for load in loads)} | Limits tried |",
        f"|---|--:|{'--:|' * len(loads)}---|",
    ]
    for curve in curves:
        rates = ("" if rate is None else f"{rate:.1f}" for rate in [curve.capacity, *curve.rates])
        lines.append(f"| {curve.label} | {' | '.join(rates)} | {curve.sweep} |")
    return "\n".join(lines)


def draw(curves: list[Curve], loads: list[float], capacity: float, patience: float, path: Path) -> None:
    from matplotlib.figure import Figure

    figure = Figure(figsize=(10, 5), layout="constrained")
    axes = figure.subplots()
    servers = list(dict.fromkeys(curve.server for curve in curves))
    for curve in curves:
        number = servers.index(curve.server)
        style = f"C{number}{'os^v'[number]}{'--' if curve.limit else '-'}"
        axes.plot(loads, curve.rates, style, label=curve.label, linewidth=1.2 if curve.limit else 2.4, clip_on=False)
    axes.axhline(capacity, color="black", linestyle=":", label="The model alone")
    axes.set(title="all-MiniLM-L6-v2 with random arrivals", xscale="log", ylim=(0, None))
    axes.set(xlabel="Load, as a multiple of the model's capacity", ylabel=f"Right answers/s within {patience:g} s")
    axes.set_xticks(loads, [f"{load:g}" for load in loads])
    axes.minorticks_off()
    axes.grid(alpha=0.3)
    axes.legend(loc="upper left", bbox_to_anchor=(1, 1), frameon=False, handlelength=3)
    figure.savefig(path, dpi=100)
