"""Draws the load, replicas and latency of a run of compare.py."""

from pathlib import Path

from load import HIGH_RATE, LOW_RATE, NEEDED_REPLICAS, Record, Step
from matplotlib.figure import Figure

WINDOW_SECONDS = 5


def draw(step: Step, arrivals: list[float], records: list[Record], path: Path) -> None:
    figure = Figure(figsize=(10, 7), layout="constrained")
    load, replicas, latency = figure.subplots(3, sharex=True)
    edges = range(0, int(step.end) + 1, WINDOW_SECONDS)
    windows = [(start, start + WINDOW_SECONDS) for start in edges[:-1]]

    rates = [sum(start <= due < end for due in arrivals) / WINDOW_SECONDS for start, end in windows]
    load.stairs(rates, edges, fill=True, color="lightgray", label="sent to each server")
    phases = [0, step.rise, step.fall, step.end]
    load.stairs([LOW_RATE, HIGH_RATE, LOW_RATE], phases, baseline=None, color="black", label="mean")
    replicas.hlines(NEEDED_REPLICAS, step.rise, step.fall, color="black", linestyle=":", label="needed")
    for record, line in zip(records, ("-", "--"), strict=True):
        style = {"label": record.name, "linestyle": line, "linewidth": 2}
        replicas.step(*zip(*record.replicas, strict=True), where="post", **style)
        latency.stairs([record.p99(*window) for window in windows], edges, baseline=None, **style)

    load.set(ylabel="Requests/s", title="A fivefold step of load, with a model that sleeps")
    replicas.set(ylabel="Replicas, loading or ready", ylim=(0, None))
    latency.set(ylabel=f"p99 in s, for each {WINDOW_SECONDS} s", yscale="log", xlabel="Seconds", xlim=(0, step.end))
    latency.yaxis.set_major_formatter("{x:g}")
    for axes in (load, replicas, latency):
        axes.grid(alpha=0.3)
        axes.legend(loc="upper left", bbox_to_anchor=(1, 1), frameon=False)
    figure.savefig(path, dpi=100)
