"""No process of the release 1f2839e9 silently drops the `args` of a stage, new settings of its class, or a scope."""

import json
from pathlib import Path

import builder
import openai
import pytest
import scenario
from cluster import Cluster
from release import releases
from sandbox import CURRENT, Sandbox, fetch

SERVICE = """
from mosec import Server, Worker

class Model(Worker):
    def __init__(self, model="default"):
        self.model = model

    def forward(self, data):
        return self.model

if __name__ == "__main__":
    server = Server()
    server.append_worker(Model, name="model", args={"model": "chosen"})
    server.run()
"""
DEPLOY = ("deploy", "chosen/server.py")
LIMITED_KEY = ("key", "create", "--name=limited", "--pipelines=other")


class MixedCluster(Cluster):
    """A cluster whose processes run this build or the release."""

    def __init__(self, sandbox: Sandbox, members: int) -> None:
        (release,) = [release for release in releases() if str(release) == "1f2839e9"]
        super().__init__(sandbox, CURRENT, release.read("names"), members)
        self.old = builder.install(str(release))
        (sandbox.directory / "chosen").mkdir()
        (sandbox.directory / "chosen/server.py").write_text(SERVICE)

    def start(self, name: str, programs: Path) -> None:
        """Starts or restarts a daemon, whose name begins with its role."""
        if name in self.sandbox.daemons:
            self.sandbox.stop(name)
        self.programs = programs
        {"member": self.start_member, "node": self.start_agent, "gateway": self.start_gateway}[name[:-2]](name)
        self.programs = CURRENT

    def refusal(self, *arguments: str, through: str | None = None) -> str:
        connection = self.connection | ({"MOSEC_CONTROL_PLANE": self.addresses[through]} if through else {})
        result = self.sandbox.attempt(CURRENT, "mosectl", *arguments, **connection)
        assert result.returncode == 1, result.stderr
        return result.stderr

    def wait_for_outdated(self, *names: str) -> None:
        def outdated() -> list[str]:
            status = self.json("status")
            return [each["name"] for each in status["nodes"] + status["gateways"] if each["missing_features"]]

        self.sandbox.wait(f"old builds on {names}", lambda: outdated() == list(names))

    def wait_for_model(self, model: str) -> None:
        request = {"path": "/inference", "headers": {}, "status": 200, "response": model}
        scenario.wait_until_served(self, "gateway-1", [request])


def test_an_old_member_is_named(sandbox: Sandbox):
    cluster = MixedCluster(sandbox, members=3)
    for name in cluster.members:
        cluster.start(name, cluster.old)
    cluster.wait_for_members()
    assert "the build of member 1 (0.1.0), member 2 (0.1.0), member 3 (0.1.0) does not" in cluster.refusal(*DEPLOY)

    # Restarting the remaining old member makes this build the leader.
    for name, programs in [("member-1", CURRENT), ("member-2", CURRENT), ("member-3", cluster.old)]:
        cluster.start(name, programs)
        cluster.wait_for_members()
    for name in cluster.members:
        for command in [DEPLOY, ("plan", "-f", DEPLOY[1])]:
            assert "uses `args`, which the build of member 3 (0.1.0) does" in cluster.refusal(*command, through=name)
        assert "some pipelines, which the build of member 3 (0.1.0) does" in cluster.refusal(*LIMITED_KEY, through=name)
    assert cluster.json("status")["pipelines"] == cluster.json("key", "list") == []
    assert "member 3 (0.1.0) is too old" in cluster.refusal("revoke", "user/ann", "--force", through="member-1")

    # The old member would not enforce the scope of a deployer, so it must not accept its certificate.
    cluster.ctl("ca", "issue", "--dir=ca", "--role=deployer", "--name=ann", "--pipelines=other", "--out=ann")
    for name, error in [("member-1", "is outside your pipelines"), ("member-3", "is unavailable")]:
        flags = ["--identity=ann", f"--control-plane={cluster.addresses[name]}"]
        assert error in sandbox.attempt(CURRENT, "mosectl", "delete", "chosen", *flags).stderr

    cluster.start("member-3", CURRENT)
    cluster.wait_for_members()
    for name in ["node-1", "gateway-1"]:
        cluster.start(name, CURRENT)
    cluster.ctl(*DEPLOY)
    cluster.wait_for_model("chosen")


def test_old_agents_and_gateways_are_named_and_get_no_replicas(sandbox: Sandbox):
    cluster = MixedCluster(sandbox, members=1)
    cluster.start("member-1", CURRENT)
    cluster.wait_for_members()
    cluster.wait_for_format(3)
    for name in ["node-1", "gateway-1"]:
        cluster.start(name, cluster.old)
    cluster.wait_for_outdated("node-1", "gateway-1")
    assert "the build of agent node-1 (0.1.0), gateway gateway-1 (0.1.0) does not" in cluster.refusal(*DEPLOY)
    assert "the build of agent node-1 (0.1.0), gateway gateway-1 (0.1.0) does not" in cluster.refusal(*LIMITED_KEY)
    assert "warning: gateway gateway-1 runs a build without `args`" in cluster.ctl("status")
    cluster.ctl("ca", "issue", "--dir=ca", "--role=gateway", "--name=spare", "--out=spare")
    revoked = sandbox.attempt(CURRENT, "mosectl", "revoke", "gateway/spare", "--force", **cluster.connection)
    assert revoked.returncode == 0 and "too old to obey" in revoked.stderr, revoked.stderr
    assert "node-1" in revoked.stderr
    assert "was revoked" in cluster.refusal("status", "--identity=spare")
    assert "gateway gateway-1 (0.1.0) is too old" in cluster.refusal("ca", "rotate", "--dir=next-ca")
    for name, value in [("max_batch_cost", "8"), ("split_request", "join_results = list")]:
        source = SERVICE.replace(', args={"model": "chosen"}', "").replace(
            "(Worker):", f"(Worker):\n    {name} = {value}"
        )
        (sandbox.directory / f"chosen/{name}.py").write_text(source)
        manifest = {"pipeline": "chosen", "stages": [{"name": "model", "worker": f"{name}:Model"}]}
        (sandbox.directory / f"chosen/{name}.yaml").write_text(json.dumps(manifest))
        for path in [f"chosen/{name}.py", f"chosen/{name}.yaml"]:
            assert f"uses `{name}`, which the build of agent node-1 (0.1.0)" in cluster.refusal("deploy", path)
    files = {"repo": "team/model", "revision": "a" * 40}
    stage = {"name": "model", "engine": "serve {port}", "model_files": files}
    (sandbox.directory / "chosen/files.yaml").write_text(json.dumps({"pipeline": "chosen", "stages": [stage]}))
    assert "uses `model_files`, which the build of agent node-1" in cluster.refusal("deploy", "chosen/files.yaml")

    cluster.start("node-1", CURRENT)
    cluster.wait_for_outdated("gateway-1")
    assert "the build of gateway gateway-1 (0.1.0) does not" in cluster.refusal(*DEPLOY)
    cluster.start("gateway-1", CURRENT)
    cluster.wait_for_outdated()
    cluster.ctl(*DEPLOY)
    cluster.wait_for_model("chosen")
    old_description = sandbox.run(cluster.old, "mosectl", "describe", "chosen", **cluster.connection)
    assert "Model (has `args`, which a process of an earlier release has dropped)" in old_description

    # An old agent that joins later gets no replica, and one that returns to the release loses its replica.
    cluster.start("node-2", cluster.old)
    cluster.start("node-1", cluster.old)
    reason = "cannot be placed: node-1 runs a build without `args`; node-2 runs a build without `args`"

    def is_unplaced() -> bool:
        (revision,) = cluster.json("status")["pipelines"]
        return not revision["replicas"] and reason in json.dumps(revision["unplaced"])

    sandbox.wait("a replica without a node", is_unplaced)

    # A revision without `args` can still be deployed, but not rolled back to one with them.
    (sandbox.directory / DEPLOY[1]).write_text(SERVICE.replace(', args={"model": "chosen"}', ""))
    cluster.ctl(*DEPLOY)
    cluster.wait_for_model("default")
    assert "agent node-1 (0.1.0), agent node-2 (0.1.0) does not" in cluster.refusal("rollback", "chosen")

    # The arguments survive a backup.
    cluster.ctl("backup", "args.backup")
    sandbox.stop("node-1", "node-2", "member-1")
    (sandbox.directory / "member-1").rename(sandbox.directory / "lost")
    cluster.restore("args.backup")
    for name in ["member-1", "node-1", "node-2"]:
        cluster.start(name, CURRENT)
    cluster.wait_for_members()
    cluster.wait_for_outdated()
    cluster.ctl("rollback", "chosen")
    cluster.wait_for_model("chosen")


def test_an_old_agent_cannot_start_a_replica_without_its_arguments(sandbox: Sandbox):
    cluster = MixedCluster(sandbox, members=1)
    for name in ["member-1", "node-1", "gateway-1"]:
        cluster.start(name, CURRENT)
    cluster.wait_for_members()
    cluster.ctl(*DEPLOY)
    # Without the control plane, the agent follows the topology that it has saved.
    sandbox.stop("member-1")
    cluster.start("node-1", cluster.old)
    sandbox.wait("a failed start", lambda: "there is no Model (has `args`" in sandbox.log("node-1"))


def test_an_old_package_cannot_run_a_replica_without_its_arguments(sandbox: Sandbox):
    cluster = MixedCluster(sandbox, members=1)
    cluster.start("member-1", CURRENT)
    cluster.wait_for_members()
    sandbox.variables["MOSEC_PYTHON"] = str(cluster.old / "python")
    cluster.start("node-1", CURRENT)
    del sandbox.variables["MOSEC_PYTHON"]
    cluster.wait_for_node("node-1")
    assert "there is no Model (needs a newer `mosec` package" in cluster.refusal(*DEPLOY)


def test_a_pipeline_scales_only_after_all_processes_are_upgraded(sandbox: Sandbox):
    cluster = MixedCluster(sandbox, members=1)
    cluster.start("member-1", cluster.old)
    cluster.wait_for_members()
    stage = {"name": "s", "worker": "server:Model", "timeout": "60s"}

    def deploy(**keys):
        (sandbox.directory / "chosen/pipeline.yaml").write_text(json.dumps({"pipeline": "p", "stages": [stage]} | keys))
        return "deploy", "chosen/pipeline.yaml"

    assert "uses `priority`, which the build of member 1" in cluster.refusal(*deploy(priority=1))
    cluster.start("member-1", CURRENT)
    cluster.wait_for_members()
    cluster.wait_for_format(3)
    for name, key, keys in [
        ("node-1", "max_replicas", {"stages": [stage | {"max_replicas": 2}]}),
        ("gateway-1", "idle_timeout", {"idle_timeout": "1s"}),
    ]:
        cluster.start(name, cluster.old)
        cluster.wait_for_outdated(name)
        refusal = cluster.refusal(*deploy(**keys))
        assert f"uses `{key}`" in refusal and f"{name} (0.1.0)" in refusal
        cluster.start(name, CURRENT)
        cluster.wait_for_outdated()
    cluster.ctl(*deploy(idle_timeout="1s"))
    sandbox.wait("the stop", lambda: cluster.json("status")["pipelines"][0]["activity"] == "stopped")
    cluster.wait_for_model("default")


def test_an_old_gateway_never_responds_with_another_model(sandbox: Sandbox):
    cluster = MixedCluster(sandbox, members=1)
    for name in ["member-1", "node-1"]:
        cluster.start(name, CURRENT)
    cluster.wait_for_members()
    cluster.wait_for_format(3)
    cluster.start("gateway-1", cluster.old)
    cluster.wait_for_outdated("gateway-1")
    source = SERVICE.replace('args={"model": "chosen"}', 'route="/v1/embeddings", models=["small"], timeout=60')
    (sandbox.directory / DEPLOY[1]).write_text(source)
    assert "uses `models`, which the build of gateway gateway-1 (0.1.0) does not" in cluster.refusal(*DEPLOY)
    cluster.start("gateway-1", CURRENT)
    cluster.wait_for_outdated()
    cluster.ctl(*DEPLOY)
    address = cluster.addresses["gateway-1"]

    def status(model: str) -> int:
        return fetch(address, "/v1/embeddings", json.dumps({"model": model}).encode())[0]

    sandbox.wait("the model", lambda: status("small") == 200)
    cluster.start("gateway-1", cluster.old)
    sandbox.wait("a topology", lambda: fetch(address, "/healthz")[0] == 200)
    assert status("small") == status("large") == 404
    cluster.start("gateway-1", CURRENT)
    sandbox.wait("the model", lambda: status("small") == 200)


def test_an_old_gateway_does_not_accept_a_limited_key(sandbox: Sandbox):
    cluster = MixedCluster(sandbox, members=1)
    for name in ["member-1", "node-1", "gateway-1"]:
        cluster.start(name, CURRENT)
    cluster.wait_for_members()
    cluster.wait_for_format(3)
    limited, unlimited = cluster.ctl(*LIMITED_KEY), cluster.ctl("key", "create", "--name=unlimited")
    (sandbox.directory / DEPLOY[1]).write_text(SERVICE.replace(', args={"model": "chosen"}', ""))
    cluster.ctl(*DEPLOY, "--keys=required")
    address = cluster.addresses["gateway-1"]

    def status(key: str) -> int:
        return fetch(address, "/inference", b"{}", {"authorization": f"Bearer {key}"})[0]

    # The old gateway starts with the topology that this build has saved, and this build with that of the old one.
    for programs, expected in [(cluster.old, 401), (CURRENT, 403)]:
        sandbox.wait("the route", lambda: status(unlimited) == 200)
        cluster.start("gateway-1", programs)
        sandbox.wait("the route", lambda: status(unlimited) == 200)
        assert status(limited) in [401, expected]
        sandbox.wait(f"status {expected}", lambda expected=expected: status(limited) == expected)

    with (
        openai.OpenAI(base_url=f"http://{address}", api_key=limited) as client,
        pytest.raises(openai.PermissionDeniedError, match="limited to other pipelines") as error,
    ):
        client.post("/inference", body={}, cast_to=object)
    assert error.value.code == "key_scope"
