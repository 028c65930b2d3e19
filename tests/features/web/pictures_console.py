"""Pictures of the console, for a real cluster under load. Its GPUs are declared, and its models sleep."""

import contextlib
import math
import time
from collections.abc import Callable, Iterator
from functools import partial

from console_steps import CANARY, pipeline, stage, start_console
from kit import Cluster, Load, call
from kit.browser import Page

CHART_SECONDS = 90
CLIENTS = {"ocr": 8, "search": 3, "translate": 3}
TRANSLATE = pipeline("translate", stage("model", args={"ms": 14}, gpus=1), rollout=CANARY)
PIPELINES = [
    pipeline(
        "ocr",
        stage("decode", args={"ms": 4}),
        stage("find", args={"ms": 45}, replicas=2, gpus=0.5),
        stage("recognise", args={"ms": 12}, max_batch_size=8, max_wait="5ms", gpus=0.5),
    ),
    pipeline(
        "search",
        stage("answer", "Caller", calls={"embed": "embed", "rerank": "rerank"}),
        stage("embed", args={"ms": 6}, max_batch_size=32, max_wait="2ms", gpus=0.5),
        stage("rerank", args={"ms": 18}, max_batch_size=32, max_wait="2ms", gpus=0.5),
    ),
    pipeline("summarize", stage("model", gpus=1), idle_timeout="10s"),
    TRANSLATE,
    TRANSLATE | {"stages": [stage("model", args={"ms": 9}, gpus=1)]},
]


@contextlib.contextmanager
def busy_cluster() -> Iterator[Cluster]:
    with Cluster() as cluster:
        cluster.up("--agents=2", *["--gpu=L4:24GiB"] * 8)
        for manifest in PIPELINES:
            cluster.deploy(manifest)
        cluster.deploy(pipeline("speech", stage("voice", args={"weights": "voices/en.onnx"})), status=1)

        def send(route: str) -> None:
            call(f"{cluster.url}/{route}", "text")
            time.sleep(0.02 if route == "ocr" else 0.16 + 0.08 * math.sin(time.monotonic() / 12))

        with Load(*(partial(send, route) for route, count in CLIENTS.items() for _ in range(count)), pause=0):
            yield cluster


def take(page: Page, save: Callable[[str], None]) -> None:
    def save_until(card: str, name: str) -> None:
        bottom = page.run("return arguments[0].closest('.card').getBoundingClientRect().bottom", page.find("h2", card))
        page.resize(1280, round(bottom) + 15)
        page.run("return new Promise((done) => requestAnimationFrame(() => setTimeout(done)))")
        save(f"console-{name}")

    with busy_cluster() as cluster:
        page.open(start_console(cluster))
        time.sleep(CHART_SECONDS)
        page.find(".findings a", "Advice")
        save_until("Pipelines", "overview")
        page.click("ocr")
        page.find("canvas")
        save_until("Load", "pipeline")
        page.click("Overview")
        page.click("translate")
        save_until("Rollout", "rollout")
        page.set_theme("dark")
        page.click("Nodes")
        save_until(cluster.status()["nodes"][-1]["name"], "nodes")
