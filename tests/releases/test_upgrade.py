"""A cluster of a release is upgraded as docs/guides/upgrade.md describes, and no request, call or job fails."""

import contextlib
import hashlib
import itertools
import json
import os
import re
import uuid
from http.client import HTTPConnection
from pathlib import Path

import builder
import compare
import pytest
import scenario
from jobs.api.client import Client
from kit import PROGRAMS, ROOT, TIMEOUT, Load, Response, fetch
from release import Release, releases
from release_cluster import ReleaseCluster

# Releases before 0.2.0 lack the settings of this test.
*EARLIER_RELEASES, NEWEST_RELEASE = releases()[2:]
FORMATS = re.findall(r"const \w+: Format = Format\((\d+)", (ROOT / "crates/scheduler/src/state/format.rs").read_text())
AGENTS = ["node-1", "node-2"]
GATEWAYS = ["gateway-1", "gateway-2"]
# The clients of each gateway, and how often each of them must send all sizes after a step.
CLIENTS, ROUNDS = (2, 3) if "MOSEC_TEST_LONG" in os.environ else (1, 2)

# Each stage appends a line with its environment, which identifies the build of its agent.
SERVICE = """\
import asyncio
import hashlib
import sys

import mosec

class Stage(mosec.Worker):
    def deserialize(self, data):
        return bytes(data)

    def serialize(self, data):
        return data

class First(Stage):
    def forward(self, data):
        return b"\\n".join([data, hashlib.sha256(data).hexdigest().encode(), sys.prefix.encode()])

class Second(Stage):
    def __init__(self, separator):
        self.separator = separator.encode()

    def forward(self, data):
        return self.separator.join([data, sys.prefix.encode()])

class Caller(Stage):
    def __init__(self, callee):
        self.callee = callee

    async def forward(self, data, ctx):
        # Jobs overlap, so that some are running whenever a process stops.
        await asyncio.sleep(1 if ctx.job_id else 0)
        return await self.callee(b"\\n".join([data, sys.prefix.encode()]))
"""
PATH, CALLS_PATH = "/load", "/calls"
# Links treat frames above 32 KiB differently from small ones.
BODY_SIZES = [1, 300, 5_000, 40_000, 1, 300, 5_000, 600_000]

# Each node has two replicas of the first stage, which gateways of both builds have to share.
# The second stage has one replica, so that requests from the other node have to use a link between the agents.
MANIFEST = {
    "pipeline": "load",
    "timeout": "30s",
    "stages": [
        {"name": "first", "worker": "server:First", "replicas": 4, "spread": {"by": "node"}, "timeout": "30s"},
        {"name": "second", "worker": "server:Second", "args": {"separator": "\n"}, "timeout": "30s"},
    ],
    "routes": [{"path": PATH, "stages": ["first", "second"]}],
}
CALLER = MANIFEST["stages"][0] | {"name": "caller", "worker": "server:Caller", "calls": {"callee": "second"}}
MANIFEST_WITH_CALLS = MANIFEST | {
    "stages": [*MANIFEST["stages"], CALLER],
    "routes": [*MANIFEST["routes"], {"path": CALLS_PATH, "stages": ["caller"], "jobs": True}],
}

READER = """
import os

from mosec import Worker

class Reader(Worker):
    def forward(self, data):
        return os.environ["TOKEN"]
"""


class Upgrade:
    def __init__(self, cluster: ReleaseCluster) -> None:
        self.cluster = cluster
        self.versions = itertools.count(1)
        #: Environments of the first and the second stage of each response.
        self.paths: list[tuple[str, str]] = []
        #: The same for callers and their callees.
        self.calls: list[tuple[str, str]] = []
        #: The path and the body of each accepted job.
        self.jobs: list[tuple[str, bytes]] = []
        #: The clients of each gateway that is in the load balancer.
        self.loads: dict[str, Load] = {}
        cluster.launch(*cluster.member_names)
        cluster.wait_for_members()
        cluster.wait_for_format(2)
        for name in AGENTS:
            cluster.start_node(name, joins=True)
            cluster.wait_for_node(name)
        cluster.launch(*GATEWAYS)
        cluster.write("load/server.py", SERVICE)
        manifest = MANIFEST_WITH_CALLS if cluster.has_jobs_and_calls else MANIFEST
        cluster.mosectl("deploy", cluster.write("load/pipeline.yaml", json.dumps(manifest)))
        self.history = cluster.json("history", "load")

    def send(self, gateway: str) -> None:
        with contextlib.closing(HTTPConnection(self.cluster.addresses[gateway], timeout=TIMEOUT)) as connection:
            for body in map(os.urandom, BODY_SIZES):
                connection.request("POST", PATH, body)
                response = connection.getresponse()
                content = response.read()
                assert response.status == 200, f"{gateway}: {content[:200]!r}"
                echo, digest, first, second = content.rsplit(b"\n", 3)
                assert echo == body and digest.decode() == hashlib.sha256(body).hexdigest(), "the response is wrong"
                self.paths.append((first.decode(), second.decode()))
        if self.cluster.has_jobs_and_calls:
            client, body = Client(self.cluster.addresses[gateway]), uuid.uuid4().hex.encode()
            self.jobs.append((client.submit(body, CALLS_PATH), body))
            self.check_call(client.fetch(CALLS_PATH, body), body)

    def check_call(self, response: Response, body: bytes) -> None:
        assert response.status == 200, response
        echo, caller, callee = response.body.split(b"\n")
        assert echo == body
        self.calls.append((caller.decode(), callee.decode()))

    def check_jobs(self, gateway: str) -> None:
        """A gateway has the result of each job until now, whichever build has accepted or run it."""
        for job, body in self.jobs.copy():
            self.check_call(Client(self.cluster.addresses[gateway]).result(job), body)

    def start_load(self, name: str, stack: contextlib.ExitStack) -> None:
        """Adds a gateway to the load balancer, once it passes the health check."""
        url = f"{self.cluster.addresses[name]}/healthz?route={PATH}"
        self.cluster.wait(f"health of {name}", lambda: fetch(url).status == 200)
        self.loads[name] = stack.enter_context(Load(*[lambda: self.send(name)] * CLIENTS, pause=0.2))

    def finish_step(self, step: str) -> None:
        for load in self.loads.values():
            load.wait_for_responses(ROUNDS)
        print(f"{len(self.paths):7} requests: {step}")

    def assert_pipeline_is_unchanged(self) -> None:
        """`mosectl` of this build recognizes the revision that the release has deployed."""
        plan = self.cluster.json("plan", "--file=load/pipeline.yaml", programs=PROGRAMS)
        assert (plan["changed"], plan["changes"]) == (False, [])
        assert not self.cluster.json("deploy", "load/pipeline.yaml", "--if-changed", programs=PROGRAMS)["changed"]
        assert not list(compare.losses(self.history, self.cluster.json("history", "load", programs=PROGRAMS)))

    def write(self) -> None:
        """Deploys a revision of another pipeline, and waits until both gateways serve it."""
        version = next(self.versions)
        scenario.deploy_script(self.cluster, "other", version)
        for name in GATEWAYS:
            scenario.wait_until_served(self.cluster, name, [scenario.request_to("other", f"other {version}")])

    def restart(self, name: str, programs: Path) -> None:
        self.cluster.stop(name)
        self.finish_step(f"{name} has stopped")
        # Only the daemon changes. The operator keeps `mosectl` of the release.
        self.cluster.launch(name, programs=programs)

    def replace_member(self, name: str, programs: Path) -> None:
        self.restart(name, programs)
        self.cluster.wait_for_members()
        self.write()
        self.cluster.wait("all members to apply the write", self.have_members_applied_the_log)
        self.finish_step(f"{name} runs {'this build' if programs == PROGRAMS else 'the release'}")

    def have_members_applied_the_log(self) -> bool:
        applied = {member["last_applied"] for member in self.cluster.json("cluster", "status")["members"]}
        return len(applied) == 1

    def replace_agent(self, name: str, drains: bool) -> None:
        if drains:
            self.cluster.mosectl("node", "drain", name)
        incarnation = self.cluster.json("describe", "node", name)["node"]["incarnation"]
        self.restart(name, PROGRAMS)
        self.cluster.wait(
            name, lambda: self.cluster.json("describe", "node", name)["node"]["incarnation"] > incarnation
        )
        if drains:
            self.cluster.mosectl("node", "uncordon", name)
        scenario.wait_until_settled(self.cluster)
        self.finish_step(f"{name} runs this build")

    def replace_gateway(self, name: str, stack: contextlib.ExitStack) -> None:
        self.check_jobs(name)
        self.loads.pop(name).__exit__()
        self.restart(name, PROGRAMS)
        self.start_load(name, stack)
        self.finish_step(f"{name} runs this build")

    def add_secrets_key(self) -> None:
        """Follows the steps for an existing cluster in docs/guides/secrets.md."""
        self.cluster.mosectl("secret", "keygen", "secrets.key")
        for name in self.cluster.member_names:
            self.cluster.launch(name)
            self.cluster.wait_for_members()

    def use_secret(self) -> None:
        cluster = self.cluster
        cluster.write("reader/reader.py", READER)
        stage = {"name": "reader", "worker": "reader:Reader", "env": {"TOKEN": {"secret": "token"}}}
        cluster.mosectl("secret", "set", "token", "--from-file", cluster.write("token", "a value\n"))
        cluster.deploy({"pipeline": "reader", "source": cluster.directory / "reader", "stages": [stage]})
        scenario.wait_until_served(cluster, GATEWAYS[0], [scenario.request_to("inference", "a value")])

    def builds(self) -> list[str]:
        status = self.cluster.json("status")
        processes = self.cluster.json("cluster", "status")["members"] + status["nodes"] + status["gateways"]
        # The build is null until the process has reported to the current leader.
        return [process["build"] or "" for process in processes]


@pytest.fixture
def cluster(release: Release):
    with ReleaseCluster(release.read("names"), members=3, programs=builder.install(str(release))) as cluster:
        yield cluster


@pytest.mark.parametrize(
    "release", [NEWEST_RELEASE, *(pytest.param(each, marks=pytest.mark.long) for each in EARLIER_RELEASES)], ids=str
)
def test_no_request_fails_during_a_rolling_upgrade(release: Release, cluster: ReleaseCluster):
    old = cluster.programs
    upgrade = Upgrade(cluster)

    def wait_for_version(version: str) -> None:
        def is_reported() -> bool:
            builds = upgrade.builds()
            assert len(builds) == 7 and all(build.startswith(version) for build in builds), builds
            return True

        cluster.wait(f"version {version} on all processes", is_reported)

    with contextlib.ExitStack() as stack:
        for name in GATEWAYS:
            upgrade.start_load(name, stack)
        wait_for_version(release.read("release")["version"])
        upgrade.finish_step(f"all processes run {release}")

        leader = f"member-{cluster.wait_for_members()['leader']}"
        followers = [name for name in cluster.member_names if name != leader]
        for name in followers:
            upgrade.replace_member(name, PROGRAMS)
        # The format stays while one member runs the release. Restarting that member makes this build the leader, so
        # the release has to read its entries. Then another member returns to the release with the data of this build.
        upgrade.replace_member(leader, old)
        upgrade.assert_pipeline_is_unchanged()
        upgrade.replace_member(followers[0], old)
        for name in [followers[0], leader]:
            upgrade.replace_member(name, PROGRAMS)

        (revision,) = cluster.json("describe", "load")["revisions"]
        placed = [(replica["stage"], replica["node"]) for replica in revision["replicas"]]
        assert [placed.count(("first", name)) for name in AGENTS] == [2, 2]
        (last,) = [node for stage, node in placed if stage == "second"]
        (first,) = set(AGENTS) - {last}
        upgrade.replace_agent(first, drains=False)
        mixed = (str(PROGRAMS.parent), str(old.resolve().parent))
        cluster.wait("a request through agents of both builds", lambda: mixed in upgrade.paths)
        if cluster.has_jobs_and_calls:
            cluster.wait("a call between agents of both builds", lambda: mixed in upgrade.calls)
        upgrade.replace_agent(last, drains=True)
        for name in GATEWAYS:
            upgrade.replace_gateway(name, stack)

        cluster.programs = PROGRAMS
        wait_for_version(cluster.mosectl("--version").split()[1])
        cluster.wait_for_format(int(FORMATS[-1]))
        upgrade.assert_pipeline_is_unchanged()
        upgrade.write()
        upgrade.finish_step("all processes run this build")

    upgrade.check_jobs(GATEWAYS[0])
    print(f"{len(upgrade.paths)} requests and {len(upgrade.jobs)} jobs, and none failed")

    upgrade.add_secrets_key()
    upgrade.use_secret()
