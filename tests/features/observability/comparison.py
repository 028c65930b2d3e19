"""Compares the values of panels with true ones, and keeps a line about each in target/dashboards."""

import math
import time
from collections.abc import Mapping

from boards import load_boards, panels
from kit import wait_until
from pictures import PICTURES
from prometheus import PrometheusClient
from shown import shown_values
from truth.measures import Values

BOARDS = load_boards()
# Seconds for which a panel must show a state.
STATE_SECONDS = 3


class Comparison:
    """`name` is that of the file with the results."""

    def __init__(self, prometheus: PrometheusClient, name: str) -> None:
        self.prometheus = prometheus
        self.file = PICTURES / f"truth-{name}.txt"
        PICTURES.mkdir(parents=True, exist_ok=True)
        self.file.write_text("")

    def shown(self, board: str, title: str, start: float, end: float) -> dict[str, float]:
        [panel] = [panel for panel in panels(BOARDS[board]) if panel["title"] == title]
        return shown_values(BOARDS[board], panel, self.prometheus, start, end)

    def check(self, board: str, truths: Mapping[str, Values], start: float, end: float) -> None:
        """Compares panels, by their titles, for a period whose length is a whole number of seconds."""
        lines = self._compare(board, truths, start, end)
        with self.file.open("a") as file:
            file.writelines(lines)
        _assert_right(lines)

    def wait_for(self, board: str, truths: Mapping[str, Values]) -> None:
        """Waits until panels show a state that lasts until the test changes it."""

        def is_shown() -> bool:
            now = time.time()
            _assert_right(self._compare(board, truths, now - 1, now))
            return True

        wait_until(is_shown, f"the true values of {list(truths)}", ignore=(AssertionError,))
        # A value that only passes the true one must not count.
        start = time.time()
        time.sleep(STATE_SECONDS)
        self.check(board, truths, start, start + STATE_SECONDS)

    def _compare(self, board: str, truths: Mapping[str, Values], start: float, end: float) -> list[str]:
        graphs = {panel["title"] for panel in panels(BOARDS[board]) if panel["type"] == "timeseries"}
        lines = []
        for title, values in truths.items():
            assert values, title
            shown = self.shown(board, title, start, end)
            for legend, truth in values.items():
                # Graphs leave out the time series that are zero.
                value = shown.get(legend, 0 if title in graphs else math.nan)
                error = value / truth.value - 1 if truth.value else value
                figures = f"shown {value:.5g}\ttrue {truth.value:.5g}\terror {error:+.1%}\tlimit {truth.share:.0%}"
                lines.append(f"{'ok' if truth.accepts(value) else 'WRONG'}\t{board}\t{title}\t{legend}\t{figures}\n")
        return lines


def _assert_right(lines: list[str]) -> None:
    wrong = "".join(line for line in lines if line.startswith("WRONG"))
    assert not wrong, wrong
