"""No process of the release 1f2839e9 silently drops the `args` of a stage, new settings of its class, or a scope."""

import json

import builder
import openai
import pytest
import scenario
from kit import PROGRAMS, fetch
from release import DATA, Release
from release_cluster import ReleaseCluster

pytestmark = pytest.mark.long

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


class MixedCluster(ReleaseCluster):
    """A cluster whose processes run this build or the release."""

    def __init__(self, commit: str = "1f2839e9") -> None:
        self.old = builder.install(commit)
        super().__init__(Release(DATA / commit).read("names"))
        self.write("chosen/server.py", SERVICE)

    def wait_for_outdated(self, *names: str) -> None:
        def outdated() -> list[str]:
            status = self.json("status")
            return [each["name"] for each in status["nodes"] + status["gateways"] if each["missing_features"]]

        self.wait(f"old builds on {names}", lambda: outdated() == list(names))

    def wait_for_model(self, model: str) -> None:
        scenario.wait_until_served(self, "gateway-1", [scenario.request_to("inference", model)])


@pytest.fixture
def cluster(request):
    with MixedCluster(*getattr(request, "param", [])) as cluster:
        yield cluster


def test_an_old_member_is_named(cluster: MixedCluster):
    cluster.members = range(1, 4)
    cluster.launch(*cluster.member_names, programs=cluster.old)
    cluster.wait_for_members()
    assert "the build of member 1 (0.1.0), member 2 (0.1.0), member 3 (0.1.0) does not" in cluster.refusal(*DEPLOY)

    # Restarting the remaining old member makes this build the leader.
    for name, programs in [("member-1", PROGRAMS), ("member-2", PROGRAMS), ("member-3", cluster.old)]:
        cluster.launch(name, programs=programs)
        cluster.wait_for_members()
    for name in cluster.member_names:
        through = f"--control-plane={cluster.addresses[name]}"
        for command in [DEPLOY, ("plan", "-f", DEPLOY[1])]:
            assert "uses `args`, which the build of member 3 (0.1.0) does" in cluster.refusal(*command, through)
        assert "some pipelines, which the build of member 3 (0.1.0) does" in cluster.refusal(*LIMITED_KEY, through)
    assert cluster.json("status")["pipelines"] == cluster.json("key", "list") == []
    through = f"--control-plane={cluster.addresses['member-1']}"
    assert "member 3 (0.1.0) is too old" in cluster.refusal("revoke", "user/ann", "--force", through)

    # The old member would not enforce the scope of a deployer, so it must not accept its certificate.
    cluster.mosectl("ca", "issue", "--dir=ca", "--role=deployer", "--name=ann", "--pipelines=other", "--out=ann")
    for name, error in [("member-1", "is outside your pipelines"), ("member-3", "is unavailable")]:
        flags = ["--identity=ann", f"--control-plane={cluster.addresses[name]}"]
        assert error in cluster.run_mosectl("delete", "chosen", *flags, status=None).stderr

    cluster.launch("member-3")
    cluster.wait_for_members()
    cluster.launch("node-1", "gateway-1")
    cluster.mosectl(*DEPLOY)
    cluster.wait_for_model("chosen")


def test_old_agents_and_gateways_are_named_and_get_no_replicas(cluster: MixedCluster):
    cluster.launch("member-1")
    cluster.wait_for_members()
    cluster.wait_for_format(3)
    cluster.launch("node-1", "gateway-1", programs=cluster.old)
    cluster.wait_for_outdated("node-1", "gateway-1")
    assert "the build of agent node-1 (0.1.0), gateway gateway-1 (0.1.0) does not" in cluster.refusal(*DEPLOY)
    assert "the build of agent node-1 (0.1.0), gateway gateway-1 (0.1.0) does not" in cluster.refusal(*LIMITED_KEY)
    assert "warning: gateway gateway-1 runs a build without `args`" in cluster.mosectl("status")
    cluster.mosectl("ca", "issue", "--dir=ca", "--role=gateway", "--name=spare", "--out=spare")
    revoked = cluster.run_mosectl("revoke", "gateway/spare", "--force")
    assert "too old to obey" in revoked.stderr, revoked.stderr
    assert "node-1" in revoked.stderr
    assert "was revoked" in cluster.refusal("status", "--identity=spare")
    assert "gateway gateway-1 (0.1.0) is too old" in cluster.refusal("ca", "rotate", "--dir=next-ca")
    for name, value in [("max_batch_cost", "8"), ("split_request", "join_results = list")]:
        source = SERVICE.replace(', args={"model": "chosen"}', "").replace(
            "(Worker):", f"(Worker):\n    {name} = {value}"
        )
        cluster.write(f"chosen/{name}.py", source)
        manifest = {"pipeline": "chosen", "stages": [{"name": "model", "worker": f"{name}:Model"}]}
        cluster.write(f"chosen/{name}.yaml", json.dumps(manifest))
        for path in [f"chosen/{name}.py", f"chosen/{name}.yaml"]:
            assert f"uses `{name}`, which the build of agent node-1 (0.1.0)" in cluster.refusal("deploy", path)
    files = {"repo": "team/model", "revision": "a" * 40}
    stage = {"name": "model", "engine": "serve {port}", "model_files": files}
    cluster.write("chosen/files.yaml", json.dumps({"pipeline": "chosen", "stages": [stage]}))
    assert "uses `model_files`, which the build of agent node-1" in cluster.refusal("deploy", "chosen/files.yaml")

    cluster.launch("node-1")
    cluster.wait_for_outdated("gateway-1")
    assert "the build of gateway gateway-1 (0.1.0) does not" in cluster.refusal(*DEPLOY)
    cluster.launch("gateway-1")
    cluster.wait_for_outdated()
    cluster.mosectl(*DEPLOY)
    cluster.wait_for_model("chosen")
    old_description = cluster.mosectl("describe", "chosen", programs=cluster.old)
    assert "Model (has `args`, which a process of an earlier release has dropped)" in old_description

    # An old agent that joins later gets no replica, and one that returns to the release loses its replica.
    cluster.launch("node-2", programs=cluster.old)
    cluster.launch("node-1", programs=cluster.old)
    reason = "cannot be placed: node-1 runs a build without `args`; node-2 runs a build without `args`"

    def is_unplaced() -> bool:
        (revision,) = cluster.json("status")["pipelines"]
        return not revision["replicas"] and reason in json.dumps(revision["unplaced"])

    cluster.wait("a replica without a node", is_unplaced)

    # A revision without `args` can still be deployed, but not rolled back to one with them.
    cluster.write(DEPLOY[1], SERVICE.replace(', args={"model": "chosen"}', ""))
    cluster.mosectl(*DEPLOY)
    cluster.wait_for_model("default")
    assert "agent node-1 (0.1.0), agent node-2 (0.1.0) does not" in cluster.refusal("rollback", "chosen")

    # The arguments survive a backup.
    cluster.mosectl("backup", "args.backup")
    cluster.stop("node-1", "node-2", "member-1")
    (cluster.directory / "member-1").rename(cluster.directory / "lost")
    cluster.restore("args.backup")
    cluster.launch("member-1", "node-1", "node-2")
    cluster.wait_for_members()
    cluster.wait_for_outdated()
    cluster.mosectl("rollback", "chosen")
    cluster.wait_for_model("chosen")


def test_an_old_agent_cannot_start_a_replica_without_its_arguments(cluster: MixedCluster):
    cluster.launch("member-1", "node-1", "gateway-1")
    cluster.wait_for_members()
    cluster.mosectl(*DEPLOY)
    # Without the control plane, the agent follows the topology that it has saved.
    cluster.stop("member-1")
    cluster.stop("node-1")
    # It could not download the code, which earlier releases store without the name of the pipeline.
    for path in list(cluster.directory.glob("**/bundles/chosen-*")):
        path.rename(path.with_name(path.name.removeprefix("chosen-")))
    cluster.launch("node-1", programs=cluster.old)
    cluster.wait("a failed start", lambda: "there is no Model (has `args`" in cluster.daemons["node-1"].output)


def test_an_old_package_cannot_run_a_replica_without_its_arguments(cluster: MixedCluster):
    cluster.launch("member-1")
    cluster.wait_for_members()
    cluster.launch("node-1", env={"MOSEC_PYTHON": cluster.old / "python"})
    cluster.wait_for_node("node-1")
    assert "there is no Model (needs a newer `mosec` package" in cluster.refusal(*DEPLOY)


def test_a_pipeline_scales_only_after_all_processes_are_upgraded(cluster: MixedCluster):
    cluster.launch("member-1", programs=cluster.old)
    cluster.wait_for_members()
    stage = {"name": "s", "worker": "server:Model", "timeout": "60s"}

    def deploy(**keys):
        cluster.write("chosen/pipeline.yaml", json.dumps({"pipeline": "p", "stages": [stage]} | keys))
        return "deploy", "chosen/pipeline.yaml"

    assert "uses `priority`, which the build of member 1" in cluster.refusal(*deploy(priority=1))
    cluster.launch("member-1")
    cluster.wait_for_members()
    cluster.wait_for_format(3)
    for name, key, keys in [
        ("node-1", "max_replicas", {"stages": [stage | {"max_replicas": 2}]}),
        ("gateway-1", "idle_timeout", {"idle_timeout": "1s"}),
    ]:
        cluster.launch(name, programs=cluster.old)
        cluster.wait_for_outdated(name)
        refusal = cluster.refusal(*deploy(**keys))
        assert f"uses `{key}`" in refusal and f"{name} (0.1.0)" in refusal
        cluster.launch(name)
        cluster.wait_for_outdated()
    cluster.mosectl(*deploy(idle_timeout="1s"))
    cluster.wait("the stop", lambda: cluster.json("status")["pipelines"][0]["activity"] == "stopped")
    cluster.wait_for_model("default")


def test_calls_and_preload_are_refused_by_an_agent_or_a_package_of_the_second_release(cluster: MixedCluster):
    old = builder.install("2dce8139")
    cluster.write("chosen/caller.py", SERVICE.replace("def forward", "async def forward"))
    caller = {"name": "caller", "worker": "caller:Model", "calls": {"model": "callee"}}
    manifest = {"pipeline": "chosen", "stages": [caller, {"name": "callee", "worker": "server:Model"}]}
    cluster.write("chosen/calls.yaml", json.dumps(manifest))
    deploy = ("deploy", "chosen/calls.yaml")
    stages = [{"name": "model", "worker": "server:Model", "preload": True}]
    cluster.write("chosen/preload.yaml", json.dumps(manifest | {"stages": stages}))
    cluster.launch("member-1")
    cluster.wait_for_members()
    cluster.wait_for_format(4)
    cluster.launch("node-1", programs=old)
    cluster.wait_for_outdated("node-1")
    assert "uses `calls`, which the build of agent node-1" in cluster.refusal(*deploy)
    assert "uses `preload`, which the build of agent node-1" in cluster.refusal("deploy", "chosen/preload.yaml")
    cluster.launch("node-1", env={"MOSEC_PYTHON": old / "python"})
    cluster.wait_for_outdated()
    assert "`calls` needs a newer `mosec` package" in cluster.refusal(*deploy)
    assert "`preload` needs a newer `mosec` package" in cluster.refusal("deploy", "chosen/preload.yaml")


def test_an_old_gateway_never_responds_with_another_model(cluster: MixedCluster):
    cluster.launch("member-1", "node-1")
    cluster.wait_for_members()
    cluster.wait_for_format(3)
    cluster.launch("gateway-1", programs=cluster.old)
    cluster.wait_for_outdated("gateway-1")
    source = SERVICE.replace('args={"model": "chosen"}', 'route="/v1/embeddings", models=["small"], timeout=60')
    cluster.write(DEPLOY[1], source)
    assert "uses `models`, which the build of gateway gateway-1 (0.1.0) does not" in cluster.refusal(*DEPLOY)
    cluster.launch("gateway-1")
    cluster.wait_for_outdated()
    cluster.mosectl(*DEPLOY)

    def status(model: str) -> int:
        return fetch(f"{cluster.url}/v1/embeddings", json.dumps({"model": model}).encode()).status

    cluster.wait("the model", lambda: status("small") == 200)
    cluster.launch("gateway-1", programs=cluster.old)
    cluster.wait("a topology", lambda: fetch(f"{cluster.url}/healthz").status == 200)
    assert status("small") == status("large") == 404
    cluster.launch("gateway-1")
    cluster.wait("the model", lambda: status("small") == 200)


def test_an_old_gateway_does_not_accept_a_limited_key(cluster: MixedCluster):
    cluster.launch("member-1", "node-1", "gateway-1")
    cluster.wait_for_members()
    cluster.wait_for_format(3)
    limited, unlimited = cluster.mosectl(*LIMITED_KEY), cluster.mosectl("key", "create", "--name=unlimited")
    cluster.write(DEPLOY[1], SERVICE.replace(', args={"model": "chosen"}', ""))
    cluster.mosectl(*DEPLOY, "--keys=required")

    def status(key: str) -> int:
        return fetch(f"{cluster.url}/inference", b"{}", {"authorization": f"Bearer {key}"}).status

    # The old gateway starts with the topology that this build has saved, and this build with that of the old one.
    for programs, expected in [(cluster.old, 401), (PROGRAMS, 403)]:
        cluster.wait("the route", lambda: status(unlimited) == 200)
        cluster.launch("gateway-1", programs=programs)
        cluster.wait("the route", lambda: status(unlimited) == 200)
        assert status(limited) in [401, expected]
        cluster.wait(f"status {expected}", lambda expected=expected: status(limited) == expected)

    with (
        openai.OpenAI(base_url=cluster.url, api_key=limited) as client,
        pytest.raises(openai.PermissionDeniedError, match="limited to other pipelines") as error,
    ):
        client.post("/inference", body={}, cast_to=object)
    assert error.value.code == "key_scope"


@pytest.mark.parametrize("cluster", [["6b7baf6d"]], indirect=True)
def test_a_gateway_of_0_4_ignores_neither_tokens_nor_fair_keys(cluster: MixedCluster):
    cluster.launch("member-1", "node-1", "gateway-1")
    cluster.wait_for_members()
    cluster.wait_for_format(6)
    limited = cluster.mosectl("key", "create", "--name=limited", "--tokens=9/min")
    unlimited = cluster.mosectl("key", "create", "--name=unlimited")
    cluster.mosectl(*DEPLOY, "--keys=required")

    def status(key: str) -> int:
        return fetch(f"{cluster.url}/inference", b"{}", {"authorization": f"Bearer {key}"}).status

    cluster.wait("the route", lambda: status(limited) == 200)
    cluster.launch("gateway-1", programs=cluster.old)
    cluster.wait_for_outdated("gateway-1")
    cluster.wait("the route", lambda: status(unlimited) == 200)
    assert status(limited) == 401
    refusal = cluster.refusal("key", "create", "--name=later", "--tokens=9/min")
    assert "the key has a limit in tokens, which the build of gateway gateway-1" in refusal
    cluster.write(DEPLOY[1], SERVICE.replace('name="model"', 'name="model", fair_keys=True'))
    assert "uses `fair_keys`, which the build of gateway gateway-1" in cluster.refusal(*DEPLOY, "--keys=required")


@pytest.mark.parametrize("cluster", [["92b1b640"]], indirect=True)
def test_executable_weights_wait_for_the_last_process_of_0_3(cluster: MixedCluster):
    cluster.members = range(1, 4)
    names = [*cluster.member_names, "node-1", "gateway-1"]
    cluster.launch(*cluster.member_names, programs=cluster.old)
    cluster.wait_for_members()
    cluster.wait_for_format(4)
    cluster.launch("node-1", "gateway-1", programs=cluster.old)
    source = SERVICE.replace('args={"model": "chosen"}', 'model_files={"path": "tool"}')
    check = "return str(os.access(os.environ['MOSEC_MODEL_DIR'] + '/tool', os.X_OK))"
    cluster.write("chosen/server.py", "import os" + source.replace("return self.model", check))
    cluster.write("chosen/tool", "#!/bin/sh")
    (cluster.directory / "chosen/tool").chmod(0o755)
    for index, name in enumerate(names):
        if index >= len(cluster.members):
            cluster.wait_for_outdated(*names[index:])
        assert "tool loses its executable bits" in cluster.run_mosectl(*DEPLOY).stderr
        cluster.wait_for_model("False")
        cluster.launch(name)
        cluster.wait_for_members()
    cluster.wait_for_outdated()
    cluster.mosectl(*DEPLOY)
    cluster.wait_for_model("True")
