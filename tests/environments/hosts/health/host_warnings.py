"""Reads the warnings about hosts and identities."""

import re
from typing import Any

from kit import ROOT, Clock, Cluster, fetch


def false_clock(cluster: Cluster, offset: str) -> dict[str, object]:
    """Returns the variables for a process whose clock stays wrong by `offset`."""
    return Clock(cluster.directory / f"clock{offset}", offset).env


def pipeline(name: str, replicas: int = 1, **settings: Any) -> dict[str, Any]:
    stage = {"name": "s", "worker": "echo:Echo", "replicas": replicas, **settings}
    route = {"path": f"/{name}", "stages": ["s"]}
    return {"pipeline": name, "source": ROOT / "tests/support/services", "stages": [stage], "routes": [route]}


def wait_for_warnings(cluster: Cluster, *expected: str, **options: Any) -> str:
    """Waits until the status has exactly these warnings, as `KIND ROLE NAME`. Returns its text."""

    def are_shown() -> bool:
        warnings = cluster.json("status", **options)["warnings"]
        found = {f"{each['kind']} {each['role']} {each['name']}" for each in warnings}
        # The disk of the machine that runs the tests may be nearly full.
        return {each for each in found if not each.startswith("disk") or each.split()[2] in small} == {*expected}

    small = {name for name, daemon in cluster.daemons.items() if "unshare" in str(daemon.process.args)}
    small = {name.replace("member", "control") for name in small}
    cluster.wait_until(are_shown, f"the warnings {expected}", ignore=(AssertionError,))
    return cluster.mosectl("status", **options)


def wait_for_metric(cluster: Cluster, metric: str, **labels: str) -> float:
    """Returns the value of a series of the leader."""

    def find() -> list[float]:
        text = fetch(f"{cluster.admin_addresses[f'member-{leader}']}/metrics").body.decode()
        series = re.findall(rf"^mosec_control_plane_{metric}{{(.*)}} (\S+)$", text, re.MULTILINE)
        return [float(value) for found, value in series if dict(re.findall(r'(\w+)="(.*?)"', found)) == labels]

    leader = cluster.status()["leader"]
    return cluster.wait_until(find, f"{metric} {labels}")[0]
