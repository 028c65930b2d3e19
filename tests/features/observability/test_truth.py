"""Compares each panel with what clients and workers have measured, and draws it with Grafana's components.

The pictures and the compared values are saved in target/dashboards.
"""

import re
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import pytest
from boards import load_boards, panels
from comparison import Comparison
from kit import Cluster, browser
from live_cluster import watch
from pictures import PICTURES, Drawing, build_page, open_drawing
from prometheus import PrometheusClient
from promtool import find_program
from truth import expected, traffic
from truth.measures import Period

pytestmark = pytest.mark.long
BOARDS = load_boards()
SELECTIONS = {"pipeline": {"pipeline": "search"}, "node": {"node": "agent-1"}}
# In these graphs, a line at zero is news.
SHOW_ZEROS = {"Workers", "GPU utilization"}
# Pixels of the figures and three rows of graphs.
PICTURE_HEIGHT = 1148


@dataclass
class Run:
    prometheus: PrometheusClient
    period: Period


@pytest.fixture(scope="module")
def run() -> Iterator[Run]:
    find_program("prometheus")
    with Cluster(inherit=False) as cluster:
        traffic.start(cluster)
        # With frequent scrapes, Prometheus sees nearly the same period as the clients.
        prometheus = watch(cluster, scrape_interval="1s")
        yield Run(prometheus, Period(traffic.run(cluster)))


@pytest.fixture(scope="module")
def drawing() -> Iterator[Drawing]:
    if not browser.IS_INSTALLED:
        pytest.skip(browser.NOT_INSTALLED)
    build_page()
    with open_drawing() as drawing:
        yield drawing


@pytest.mark.parametrize("name", BOARDS)
def test_each_panel_shows_the_truth(run: Run, name: str) -> None:
    truths, records = expected.BOARDS[name](run.period), run.period.records
    elsewhere = {title: file for file, boards in expected.ELSEWHERE.items() for title in boards.get(name, [])}
    titles = [panel["title"] for panel in panels(BOARDS[name])]
    assert sorted(titles) == sorted([*truths, *elsewhere]), "each panel needs true values"
    for title, file in elsewhere.items():
        assert f'"{title}"' in Path(__file__).with_name(file).read_text()
    Comparison(run.prometheus, name).check(name, truths, records.start, records.end)


@pytest.mark.parametrize("name", BOARDS)
def test_each_panel_is_readable(run: Run, drawing: Drawing, name: str) -> None:
    board, records = BOARDS[name], run.period.records
    drawn = drawing.draw(board, run.prometheus, records.start, records.end)
    drawing.save(PICTURES / f"{name}-whole.png")
    # The manual shows the top of each dashboard as its links open it.
    drawing.draw(board, run.prometheus, records.start, records.end, **SELECTIONS.get(name, {}))
    drawing.save(PICTURES / f"{name}.png", PICTURE_HEIGHT)
    for panel in panels(board):
        picture = drawn[panel["title"]]
        assert not picture.cut_off, picture
        assert not re.search(r"NaN|Inf|Value|undefined|\{\{", picture.text), picture
        if panel["type"] == "timeseries" and panel["title"] not in SHOW_ZEROS:
            assert not picture.zeros, picture
