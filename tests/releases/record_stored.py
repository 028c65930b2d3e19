"""Makes a release write each kind of data that it stores, and report what the data contains."""

import shutil
from pathlib import Path
from typing import Any

import apps
import graphs
import scenario
import teams
from kit import Sandbox, free_address
from release_cluster import CLUSTER_ID, ReleaseCluster


def record(programs: Path, names: dict[str, Any], target: Path) -> dict[str, Any]:
    """Creates one directory in `target` for each kind of data. Returns the expected contents."""
    return {
        "cluster": _record_cluster(programs, names, target),
        "up": _record_up(programs, names, target),
        "settings": _record_settings(programs, target),
    }


def _record_cluster(programs: Path, names: dict[str, Any], target: Path) -> dict[str, Any]:
    with ReleaseCluster(names, programs=programs) as cluster, teams.hub(cluster):
        if has_teams := cluster.has("mosectl secret"):
            cluster.mosectl("secret", "keygen", "secrets.key")
        cluster.start_member()
        cluster.wait_for_members()
        cluster.wait_for_format(2)
        cluster.start_node("node-1", joins=True)
        cluster.start_gateway()
        cluster.wait_for_node("node-1")
        certificates: dict[str, str] = {}
        requests = _fill(cluster, "snapshot", certificates)

        # A restore is the quickest way to a snapshot. The second half of the state is then only in the log.
        cluster.mosectl("backup", "first.backup")
        cluster.stop("member-1")
        shutil.rmtree(cluster.directory / "member-1")
        cluster.restore("first.backup")
        cluster.start_member()
        cluster.wait_for_members()
        requests += _fill(cluster, "log", certificates)

        token = cluster.mosectl("token", "create", "--role=viewer")
        login = ["login", f"--control-plane={cluster.control_plane}", "--name=reader", f"--token={token}"]
        cluster.run("mosectl", *login)
        scenario.wait_until_served(cluster, "gateway-1", requests)
        cluster.mosectl("backup", "cluster.backup")
        expected = {
            "requests": requests,
            "certificates": certificates,
            "reports": scenario.reports(cluster),
            "backup": cluster.json("backup", "--check", "cluster.backup"),
            "addresses": {name: cluster.addresses[name] for name in ["member-1", "node-1"]},
        }
        # The member stops first, so that neither it nor a saved topology shows the node as stopped.
        for name in ["member-1", "gateway-1", "node-1"]:
            cluster.stop(name)
        assert any((cluster.directory / "member-1/snapshots").iterdir()), "the member has no snapshot"
        parts = {"member": ["member-1"], "backup": ["cluster.backup"], "topology": ["node-1", "gateway-1"]}
        if has_teams:
            parts["keys"] = ["secrets.key", "node-1-identity/saved-secrets-key"]
        for part, paths in (parts | {"login": [".config"]}).items():
            _keep(cluster.directory, paths, target / part)
        return expected


def _fill(cluster: ReleaseCluster, prefix: str, certificates: dict[str, str]) -> list[dict[str, Any]]:
    scenario.deploy_script(cluster, f"{prefix}-deleted", 1)
    cluster.mosectl("delete", f"{prefix}-deleted")
    requests = scenario.add_rollback(cluster, f"{prefix}-script")
    requests += scenario.add_canary(cluster, f"{prefix}-manifest", versions=4)
    if cluster.has("mosectl secret"):
        requests += teams.add_reader(cluster, prefix)
        certificates |= teams.add_users(cluster, prefix)
        teams.add_idle(cluster, prefix)
    requests += graphs.add_graph(cluster, f"{prefix}-graph")
    if cluster.has_app_settings:
        requests += apps.add_engine(cluster, f"{prefix}-app", route=f"/{prefix}-app")
        requests += apps.add_tool(cluster, f"{prefix}-tool")
        apps.add_unplaced(cluster, f"{prefix}-unplaced")
        apps.delete_job(cluster, f"{prefix}-graph")
    scenario.add_records(cluster, f"{prefix}-spare")
    scenario.wait_until_settled(cluster)
    return requests


def _record_up(programs: Path, names: dict[str, Any], target: Path) -> dict[str, Any]:
    with ReleaseCluster(names, programs=programs) as cluster, teams.hub(cluster):
        cluster.start_up()
        requests = scenario.add_rollback(cluster, "local")
        if has_teams := cluster.has("mosectl secret"):
            requests += teams.add_reader(cluster, "local")
        if cluster.has_app_settings:
            requests += apps.add_engine(cluster, "root", route="/")
        cluster.mosectl("token", "create", "--role=viewer")
        scenario.wait_until_settled(cluster)
        expected = {"requests": requests, "reports": scenario.reports(cluster)}
        cluster.stop("up")
        _keep(cluster.directory, ["up"] + [".config"] * has_teams, target / "up")
        return expected


def _record_settings(programs: Path, target: Path) -> dict[str, Any]:
    with Sandbox(programs, inherit=False) as sandbox:
        members = [free_address() for _ in range(3)]
        flags = [f"--name={CLUSTER_ID}", f"--members={','.join(members)}", "--dir=init"]
        flags += ["--install-dir=/etc/mosec", "--data-dir=/var/lib/mosec"]
        sandbox.run("mosectl", "cluster", "init", *flags)
        _keep(sandbox.directory / "init", [f"control-{number}" for number in [1, 2, 3]], target / "settings")
        return {"members": members}


def _keep(directory: Path, paths: list[str], target: Path) -> None:
    target.mkdir()
    for path in paths:
        shutil.move(directory / path, target)
