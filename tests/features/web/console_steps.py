"""Steps that the browser tests and the pictures of the console share."""

from pathlib import Path
from typing import Any

from kit import Cluster
from kit.console import LINK

SOURCE = Path(__file__).parent / "console_service"
CANARY = {"canary": {"weight": "10%"}, "min_healthy_time": "0s"}


def stage(name: str, worker: str = "Model", **settings: Any) -> dict[str, Any]:
    return {"name": name, "worker": f"models:{worker}", **settings}


def pipeline(name: str, *stages: dict[str, Any], **settings: Any) -> dict[str, Any]:
    """Returns a manifest whose route `/NAME` passes all stages that are not callees."""
    callees = {callee for each in stages for callee in each.get("calls", {}).values()}
    route = {"path": f"/{name}", "stages": [each["name"] for each in stages if each["name"] not in callees]}
    return {"pipeline": name, "source": SOURCE, "timeout": "60s", "stages": stages, "routes": [route], **settings}


def start_console(cluster: Cluster, *flags: object) -> str:
    """Returns the link of a new console."""
    console = cluster.start_mosectl("console", *flags)
    return console.wait_until(lambda: LINK.search(console.output), "the link")[0].strip()
