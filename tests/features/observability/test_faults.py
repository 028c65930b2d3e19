"""Plants faults in a cluster. The first screen of the Overview must show each, and an alert must name its place."""

import contextlib
import json
import os
import time
from collections.abc import Iterator
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import pytest
from boards import load_boards, panels
from kit import Clock, Cluster, Load, browser, fetch
from live_cluster import SERVICE, watch
from pictures import PICTURES, SCREEN_HEIGHT, Drawing, DrawnPanel, build_page, open_drawing
from prometheus import PrometheusClient
from promtool import find_program
from shown import shown_values

pytestmark = [
    pytest.mark.long,
    pytest.mark.skipif(not browser.IS_INSTALLED, reason=browser.NOT_INSTALLED),
    pytest.mark.skipif(not Clock.library(), reason="libfaketime is not installed"),
]
BOARDS = load_boards()
# Runs a command with a small disk at the directory `small`.
WITH_SMALL_DISK = ["unshare", "-rm", "sh", "-c", 'mount -t tmpfs -o size=64m none small && exec "$@"', "sh"]
# The quiet pipelines sort before the others by name, and would fill the table.
QUIET = [f"archive-{number}" for number in range(1, 7)]


@dataclass(frozen=True)
class Fault:
    alert: str
    # The table of the Overview, and the first two cells of its row.
    table: str
    name: str
    state: str


FAULTS = {
    "failing replica": Fault("MosecReplicaFailing", "Pipelines", "search", "replica failing"),
    "hung replica": Fault("MosecReplicaHung", "Pipelines", "speech", "replica hung"),
    "overload": Fault("MosecQueueNearLimit", "Pipelines", "ocr", "overloaded"),
    "reverted rollout": Fault("MosecRolloutReverted", "Pipelines", "translate", "rollout reverted"),
    "node down": Fault("MosecNodeDown", "Hosts", "agent-2", "down"),
    "full disk": Fault("MosecDiskFull", "Hosts", "agent-3", "disk full"),
    "wrong clock": Fault("MosecClockWrong", "Hosts", "agent-4", "clock wrong"),
}


@dataclass
class Scene:
    prometheus: PrometheusClient
    # The panels on the first screen, before and with the faults.
    healthy: dict[str, DrawnPanel]
    broken: dict[str, DrawnPanel]
    # When the second one was drawn.
    at: float


def manifest(name: str, worker: str = "Fragile", capacity: int = 1024, **stage: object) -> dict[str, Any]:
    stages = [{"name": "model", "worker": f"measured:{worker}", "node_selector": {"node": "agent-1"}, **stage}]
    routes = [{"path": f"/{name}"}]
    return {
        "pipeline": name,
        "source": SERVICE,
        "timeout": "30s",
        "capacity": capacity,
        "stages": stages,
        "routes": routes,
    }


def clients(cluster: Cluster, name: str, count: int, seconds: float = 0.05) -> Load:
    send = partial(fetch, f"{cluster.url}/{name}", json.dumps({"seconds": seconds}).encode())
    return Load(*[send] * count, pause=0.25)


def start(cluster: Cluster) -> None:
    cluster.start(agents=2)
    (cluster.directory / "small").mkdir()
    cluster.start_agent(3, "--data-dir=small/data", launcher=WITH_SMALL_DISK)
    cluster.start_agent(4)
    cluster.wait_until_ready()


def deploy(cluster: Cluster) -> None:
    cluster.deploy(manifest("search", replicas=3, env=[{}, {}, {"FAILS": cluster.directory / "fails"}]))
    cluster.deploy(manifest("speech", replicas=2, env={"HANGS": cluster.directory / "hangs"}))
    cluster.deploy(manifest("ocr", capacity=16))
    for name in ("translate", *QUIET):
        cluster.deploy(manifest(name))


def plant_faults(cluster: Cluster) -> None:
    """Plants all faults but the overload."""
    (cluster.directory / "fails").touch()
    (cluster.directory / "hangs").touch()
    cluster.kill("agent-2")
    small = Path(f"/proc/{cluster.daemons['agent-3'].process.pid}/root{cluster.directory}/small")
    (small / "filler").write_bytes(bytes(os.statvfs(small).f_bavail * os.statvfs(small).f_frsize - (1 << 20)))
    cluster.kill("agent-4")
    cluster.start_agent(4, env=Clock(cluster.directory / "clock", "+5h").env)
    cluster.deploy(manifest("translate", "CannotStart"), status=1)


def firing(prometheus: PrometheusClient, at: float) -> list[dict[str, str]]:
    return [labels for labels, _ in prometheus.query_at('ALERTS{alertstate="firing"}', at)]


def first_screen(drawing: Drawing, prometheus: PrometheusClient, at: float, name: str) -> dict[str, DrawnPanel]:
    drawn = drawing.draw(BOARDS["overview"], prometheus, at - 180, at)
    drawing.save(PICTURES / f"{name}-whole.png")
    drawing.save(PICTURES / f"{name}.png", SCREEN_HEIGHT)
    return {title: panel for title, panel in drawn.items() if panel.bottom <= SCREEN_HEIGHT}


@pytest.fixture(scope="module")
def scene() -> Iterator[Scene]:
    find_program("prometheus")
    build_page()
    with Cluster(inherit=False) as cluster, contextlib.ExitStack() as stack:
        start(cluster)
        prometheus = watch(cluster)
        deploy(cluster)
        for name, count in {"search": 3, "speech": 1, "ocr": 1, "translate": 1}.items():
            stack.enter_context(clients(cluster, name, count))
        has_rates = 'count_over_time(mosec_gateway_request_seconds_count{pipeline="translate"}[1m]) > 4'
        cluster.wait_until(lambda: prometheus.query(has_rates), "some scrapes with traffic")
        # A picture ends at the next full second, which must be before the first fault.
        before = time.time() - 2
        stack.enter_context(clients(cluster, "ocr", 24, seconds=0.3))
        plant_faults(cluster)

        def all_fire() -> bool:
            names = {labels["alertname"] for labels in firing(prometheus, time.time())}
            assert not (missing := {fault.alert for fault in FAULTS.values()} - names), missing
            return True

        cluster.wait_until(all_fire, "an alert for each fault", timeout=300, ignore=(AssertionError,))
        at = time.time()
        stack.close()
        with open_drawing() as drawing:
            draw = partial(first_screen, drawing, prometheus)
            screens = draw(before, "healthy"), draw(at, "faults")
        yield Scene(prometheus, *screens, at)


def test_a_healthy_cluster_shows_no_problem(scene: Scene) -> None:
    assert "No alerts" in scene.healthy["Alerts"].text
    assert scene.healthy["Pipelines"].rows[0][0] == "search", "the busiest pipeline comes first"
    for table in ("Pipelines", "Hosts"):
        assert {row[1] for row in scene.healthy[table].rows} == {"ok"}


@pytest.mark.parametrize("fault", FAULTS.values(), ids=FAULTS)
def test_the_first_screen_shows_a_fault_and_an_alert_names_its_place(scene: Scene, fault: Fault) -> None:
    assert [fault.name, fault.state] in [row[:2] for row in scene.broken[fault.table].rows]
    [row] = [row for row in scene.broken["Alerts"].rows if row[0] == fault.alert]
    assert fault.name in row
    [alert] = [labels for labels in firing(scene.prometheus, scene.at) if labels["alertname"] == fault.alert]
    assert fault.name in alert.values()


def test_the_first_screen_is_readable(scene: Scene) -> None:
    for panel in (*scene.healthy.values(), *scene.broken.values()):
        assert not panel.cut_off and "NaN" not in panel.text, panel


def test_panels_about_faults_have_the_true_values(scene: Scene) -> None:
    def shown(name: str, title: str, seconds: int = 1) -> dict[str, float]:
        [panel] = [panel for panel in panels(BOARDS[name]) if panel["title"] == title]
        return shown_values(BOARDS[name], panel, scene.prometheus, scene.at - seconds, scene.at)

    alerts = [len(firing(scene.prometheus, at)) for at in (scene.at - 1, scene.at)]
    assert shown("overview", "Firing alerts") == {"": sum(alerts) / 2}
    assert shown("overview", "Clocks") == {"agent-4": pytest.approx(5 * 3600, abs=2)}
    assert shown("node", "Clock") == {"": pytest.approx(5 * 3600, abs=2)}
    assert 0.5 < shown("pipeline", "Workers failing", 30)[""] <= 1
    assert shown("overview", "Disks")["agent-3 data"] == pytest.approx(63 / 64, abs=0.01)
    for name in ("pipeline", "node"):
        workers = shown(name, "Failing, hung and restarted workers", 30)
        assert workers["agent-1 speech/model hung"] == workers["agent-1 speech/model restarted"] == 1
        # The failing replica is sometimes being restarted.
        assert 0.5 < workers["agent-1 search/model failing"] <= 1
