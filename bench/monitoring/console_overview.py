"""Measures how soon the overview of the console is usable with many pipelines, and fails above two seconds."""

import argparse
import json
import statistics
import sys
import time
from collections.abc import Iterator
from pathlib import Path

from console_steps import start_console
from kit import Cluster, Process
from kit.browser import Page, chromium

LIMIT_SECONDS = 2
PARALLEL_DEPLOYMENTS = 6
STEPS = ["the list is drawn", "a search has found the last pipeline", "its graph is drawn"]
DRAWN = "return new Promise((done) => requestAnimationFrame(() => setTimeout(done)))"


def deploy_unplaced(cluster: Cluster, names: list[str]) -> None:
    """Deploys pipelines that wait for a node, so that each needs attention but has no process."""
    (cluster.directory / "code").mkdir()
    stage = {"name": "model", "engine": "llama-server --port {port}", "node_selector": {"pool": "missing"}}
    running: list[Process] = []

    def end_accepted() -> int:
        for command in list(running):
            command.assert_running()
            if "is accepted" in command.output:
                command.kill()
                running.remove(command)
        return len(running)

    for number, name in enumerate(names, 1):
        routes = [{"path": f"/{name}", "stages": ["model"]}]
        file = cluster.directory / f"{name}.yaml"
        file.write_text(json.dumps({"pipeline": name, "source": "code", "stages": [stage], "routes": routes}))
        running.append(cluster.start_mosectl("deploy", file))
        cluster.wait_until(lambda: end_accepted() < PARALLEL_DEPLOYMENTS, "an accepted deployment")
        if number % 100 == 0:
            print(f"deploying pipeline {number} of {len(names)}", file=sys.stderr)
    cluster.wait_until(lambda: end_accepted() == 0, "the last deployments")


def visit(page: Page, link: str, names: list[str]) -> Iterator[float]:
    """Yields the seconds from opening the link to the end of each step."""

    def seconds_until(selector: str, text: str) -> float:
        page.find(selector, text)
        page.run(DRAWN)
        return time.monotonic() - start

    page.open("about:blank")
    start = time.monotonic()
    page.driver.get(link)
    yield seconds_until(".title", f"{len(names):,} pipelines")
    page.fill("Find a pipeline", names[-1])
    yield seconds_until("tr:only-child a", names[-1])
    page.click(names[-1], "td a")
    yield seconds_until(".stage", "model")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("venv", type=Path, help="virtual environment with the wheel to measure")
    parser.add_argument("--pipelines", type=int, default=1000)
    parser.add_argument("--rounds", type=int, default=5, help="each round starts a new browser")
    options = parser.parse_args()
    names = [f"model-{number:05}" for number in range(options.pipelines)]
    rounds = []
    with Cluster(programs=options.venv.resolve() / "bin") as cluster:
        cluster.start(agents=0, gateways=0)
        deploy_unplaced(cluster, names)
        cluster.start_agent()
        cluster.start_gateway()
        cluster.wait_until_ready()
        link = start_console(cluster)
        for _ in range(options.rounds):
            with chromium() as driver:
                rounds.append(list(visit(Page(driver), link, names)))
    print("| Seconds from opening the link until | Median | Slowest |\n|---|--:|--:|")
    for step, seconds in zip(STEPS, zip(*rounds, strict=True), strict=True):
        print(f"| {step} | {statistics.median(seconds):.2f} | {max(seconds):.2f} |")
    if max(found for _, found, _ in rounds) > LIMIT_SECONDS:
        sys.exit(f"finding a pipeline took more than {LIMIT_SECONDS} s")


if __name__ == "__main__":
    main()
