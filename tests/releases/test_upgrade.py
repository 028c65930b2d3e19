"""A cluster of the newest release is upgraded as docs/upgrade.md describes, and no request fails."""

import itertools
import json
from pathlib import Path

import builder
import load
import scenario
from cluster import Cluster
from release import releases
from sandbox import CURRENT, Sandbox, fetch

AGENTS = ["node-1", "node-2"]
GATEWAYS = ["gateway-1", "gateway-2"]
CLIENTS = 4
# Responses that each gateway must give after each step.
RESPONSES = 40

# The second stage has one replica, so that requests from the other node have to use a link between the agents.
MANIFEST = {
    "pipeline": "load",
    "timeout": "30s",
    "stages": [
        {"name": "first", "worker": "server:First", "replicas": 2, "spread": {"by": "node"}, "timeout": "30s"},
        {"name": "second", "worker": "server:Second", "timeout": "30s"},
    ],
    "routes": [{"path": load.PATH}],
}

READER = """
import os

from mosec import Worker

class Reader(Worker):
    def forward(self, data):
        return os.environ["TOKEN"]
"""


class Upgrade:
    def __init__(self, cluster: Cluster) -> None:
        self.cluster, self.sandbox, self.old = cluster, cluster.sandbox, cluster.programs
        self.versions = itertools.count(1)
        for name in cluster.members:
            cluster.start_member(name)
        cluster.wait_for_members()
        cluster.wait_for_format(2)
        for name in AGENTS:
            cluster.start_agent(name, joins=True)
            cluster.wait_for_node(name)
        for name in GATEWAYS:
            cluster.start_gateway(name)
        source = self.sandbox.directory / "load"
        source.mkdir()
        (source / "server.py").write_text(load.SERVICE)
        (source / "pipeline.yaml").write_text(json.dumps(MANIFEST))
        cluster.ctl("deploy", "load/pipeline.yaml")
        for name in GATEWAYS:
            self.wait_for_gateway(name)
        self.load = load.Load([cluster.addresses[name] for name in GATEWAYS])

    def wait_for_gateway(self, name: str) -> None:
        """Waits for the health check of a load balancer. A gateway gets a route shortly after the control plane."""
        path = f"/healthz?route={load.PATH}"
        self.sandbox.wait(f"health of {name}", lambda: fetch(self.cluster.addresses[name], path)[0] == 200)

    def finish_step(self, step: str) -> None:
        self.load.wait_for_responses(RESPONSES)
        print(f"{self.load.responses.total():7} requests: {step}")

    def write(self) -> None:
        """Deploys a revision of another pipeline, and waits until both gateways serve it."""
        version = next(self.versions)
        scenario.deploy_script(self.cluster, "other", version)
        request = {"path": "/other", "headers": {}, "status": 200, "response": f"other {version}"}
        for name in GATEWAYS:
            scenario.wait_until_served(self.cluster, name, [request])

    def restart(self, name: str, programs: Path, start) -> None:
        self.sandbox.stop(name)
        self.finish_step(f"{name} has stopped")
        # Only the daemon changes. The operator keeps `mosectl` of the release.
        self.cluster.programs = programs
        start(name)
        self.cluster.programs = self.old

    def replace_member(self, name: str, programs: Path) -> None:
        self.restart(name, programs, self.cluster.start_member)
        self.cluster.wait_for_members()
        self.write()
        self.sandbox.wait("all members to apply the write", self.have_members_applied_the_log)
        self.finish_step(f"{name} runs {'this build' if programs == CURRENT else 'the release'}")

    def have_members_applied_the_log(self) -> bool:
        applied = {member["last_applied"] for member in self.cluster.json("cluster", "status")["members"]}
        return len(applied) == 1

    def replace_agent(self, name: str, drains: bool) -> None:
        if drains:
            self.cluster.ctl("node", "drain", name)
        incarnation = self.cluster.json("describe", "node", name)["node"]["incarnation"]
        self.restart(name, CURRENT, self.cluster.start_agent)
        self.sandbox.wait(
            name, lambda: self.cluster.json("describe", "node", name)["node"]["incarnation"] > incarnation
        )
        if drains:
            self.cluster.ctl("node", "uncordon", name)
        scenario.wait_until_settled(self.cluster)
        self.finish_step(f"{name} runs this build")

    def replace_gateway(self, name: str) -> None:
        with self.load.without(self.cluster.addresses[name]):
            self.restart(name, CURRENT, self.cluster.start_gateway)
            self.wait_for_gateway(name)
        self.finish_step(f"{name} runs this build")

    def add_secrets_key(self) -> None:
        """Follows the steps for an existing cluster in docs/secrets.md."""
        self.cluster.ctl("secret", "keygen", "secrets.key")
        self.sandbox.variables["MOSEC_SECRETS_KEY"] = "secrets.key"
        for name in self.cluster.members:
            self.sandbox.stop(name)
            self.cluster.start_member(name)
            self.cluster.wait_for_members()
        del self.sandbox.variables["MOSEC_SECRETS_KEY"]

    def use_secret(self) -> None:
        source = self.sandbox.directory / "reader"
        source.mkdir()
        (source / "reader.py").write_text(READER)
        stage = {"name": "reader", "worker": "reader:Reader", "env": {"TOKEN": {"secret": "token"}}}
        (source / "pipeline.yaml").write_text(json.dumps({"pipeline": "reader", "stages": [stage]}))
        (self.sandbox.directory / "token").write_text("a value\n")
        self.cluster.ctl("secret", "set", "token", "--from-file=token")
        self.cluster.ctl("deploy", "reader/pipeline.yaml")
        request = {"path": "/inference", "headers": {}, "status": 200, "response": "a value"}
        scenario.wait_until_served(self.cluster, GATEWAYS[0], [request])

    def builds(self) -> list[str]:
        status = self.cluster.json("status")
        processes = self.cluster.json("cluster", "status")["members"] + status["nodes"] + status["gateways"]
        # The build is null until the process has reported to the current leader.
        return [process["build"] or "" for process in processes]


def test_no_request_fails_during_a_rolling_upgrade(sandbox: Sandbox):
    release = releases()[-1]
    old = builder.install(str(release))
    cluster = Cluster(sandbox, old, release.read("names"), members=3)
    upgrade = Upgrade(cluster)

    def wait_for_version(version: str) -> None:
        def is_reported() -> bool:
            builds = upgrade.builds()
            assert len(builds) == 7 and all(build.startswith(version) for build in builds), builds
            return True

        sandbox.wait(f"version {version} on all processes", is_reported)

    with upgrade.load.running(CLIENTS):
        wait_for_version(release.read("release")["version"])
        upgrade.finish_step(f"all processes run {release}")

        leader = f"member-{cluster.wait_for_members()['leader']}"
        followers = [name for name in cluster.members if name != leader]
        for name in followers:
            upgrade.replace_member(name, CURRENT)
        # The format stays while one member runs the release. Restarting that member makes this build the leader, so
        # the release has to read its entries. Then another member returns to the release with the data of this build.
        upgrade.replace_member(leader, old)
        upgrade.replace_member(followers[0], old)
        for name in [followers[0], leader]:
            upgrade.replace_member(name, CURRENT)

        (revision,) = cluster.json("describe", "load")["revisions"]
        (last,) = [replica["node"] for replica in revision["replicas"] if replica["stage"] == "second"]
        (first,) = set(AGENTS) - {last}
        upgrade.replace_agent(first, drains=False)
        mixed = (str(CURRENT.parent), str(old.resolve().parent))
        sandbox.wait("a request through agents of both builds", lambda: mixed in upgrade.load.paths)
        upgrade.replace_agent(last, drains=True)
        for name in GATEWAYS:
            upgrade.replace_gateway(name)

        cluster.programs = CURRENT
        wait_for_version(sandbox.run(CURRENT, "mosectl", "--version").split()[1])
        upgrade.write()
        upgrade.finish_step("all processes run this build")

    assert not upgrade.load.failures
    print(f"{upgrade.load.responses.total()} requests, and none failed")

    upgrade.add_secrets_key()
    upgrade.use_secret()
