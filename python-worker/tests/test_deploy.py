"""Tests `mosectl deploy` with a cluster whose nodes have a package that the caller does not have."""

import json
import signal
from collections.abc import Iterator
from pathlib import Path

import pytest
from kit import PROGRAMS, Cluster, Program, fetch, wait_until

pytestmark = pytest.mark.slow

PACKAGE = """
FACTOR = 3

class Images:
    resp_mime_type = "image/png"
"""
SERVICE = """
import modelkit
from mosec import Server, Worker

class Model({bases}):
    def forward(self, data):
        return data * modelkit.FACTOR

if __name__ == "__main__":
    server = Server()
    server.append_worker(Model)
    server.run()
"""
MANIFEST = "{pipeline: listed, stages: [{name: a, worker: 'server:Model', env: {A: b}}], routes: [{path: /listed}]}"
TYPED_WORKERS = """
from mosec import Upload, Worker

class Plain(Worker):
    def forward(self, data):
        return data

class Files(Worker):
    def forward(self, data: list[Upload]):
        return len(data)
"""
CONFIGURED = """
from mosec import Server, Worker

class Model(Worker):
    def __init__(self, factor, unused=None):
        self.factor = factor

    def forward(self, data):
        return data * self.factor

if __name__ == "__main__":
    server = Server(requirements={requirements!r})
    server.append_worker(Model, name="a", args={{"factor": 3}}, cpus=0.01, timeout=30, route="/configured")
    server.run()
"""
CONFIGURED_MANIFEST = """
pipeline: configured
stages:
  - {{name: a, worker: 'server:Model', cpus: 0.01, timeout: 30s, args: {args}}}
routes: [{{path: /configured}}]
"""


def expect_result(cluster: Cluster, path: str) -> None:
    status, headers, body = fetch(cluster.url + path, b"2")
    assert (status, headers["content-type"], body) == (200, "application/json", b"6")


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    packages = tmp_path_factory.mktemp("packages")
    (packages / "modelkit.py").write_text(PACKAGE)
    with Cluster() as cluster:
        cluster.up("--agents=1", "--data-dir=data", env={"PYTHONPATH": packages})
        yield cluster


@pytest.mark.parametrize(("file", "path"), [("server.py", "/script"), ("pipeline.yaml", "/manifest")])
def test_nodes_check_the_real_classes(cluster: Cluster, tmp_path: Path, file: str, path: str) -> None:
    (tmp_path / "pipeline.yaml").write_text(MANIFEST)
    (tmp_path / "server.py").write_text(SERVICE.format(bases="Worker"))
    deploy = ("deploy", tmp_path / file, "--name", path[1:], "--route", path)
    assert "No module named 'modelkit'" in cluster.run_mosectl(*deploy, "--check", status=1).stderr
    assert "not installed here: modelkit" in cluster.run_mosectl(*deploy).stderr
    expect_result(cluster, path)

    (tmp_path / "server.py").write_text(SERVICE.format(bases="modelkit.Images, Worker"))
    error = cluster.run_mosectl(*deploy, status=1).stderr
    assert "the content type of responses was read as 'application/json', but is 'image/png'" in error
    assert "keeps serving" in error
    expect_result(cluster, path)


def test_files_in_the_working_directory_hide_no_module(cluster: Cluster, tmp_path: Path) -> None:
    for module in ("mosec", "json"):
        (tmp_path / f"{module}.py").write_text("raise SystemExit(3)")
    (tmp_path / "app").mkdir()
    for file, text in [("app/server.py", SERVICE.format(bases="Worker")), ("app/pipeline.yaml", MANIFEST)]:
        (tmp_path / file).write_text(text)
        assert "a new pipeline" in cluster.mosectl("plan", "-f", file, "--route=/planned", cwd=tmp_path)


def test_scripts_and_manifests_set_arguments_resources_and_timeouts(cluster: Cluster, tmp_path: Path) -> None:
    script, manifest = tmp_path / "server.py", tmp_path / "pipeline.yaml"
    script.write_text(CONFIGURED.format(requirements=None))
    cluster.mosectl("deploy", script, "--name", "configured")
    expect_result(cluster, "/configured")
    spec = cluster.json("describe", "configured")["spec"]
    (stage,) = spec["stages"]
    assert (spec["timeout"], stage["class"], stage["args"], stage["needs"]["cpus"]) == (
        33_000,
        "Model",
        {"factor": 3},
        10,
    )
    assert 'args      a: {"factor": 3}' in cluster.mosectl("describe", "configured")

    manifest.write_text(CONFIGURED_MANIFEST.format(args="{factor: 3.0, unused: null}"))
    plan = cluster.run_mosectl("plan", "-f", manifest).stdout
    assert "~ stages.a.args.factor: 3 -> 3.0\n+ stages.a.args.unused: null\n" in plan
    assert "timeout" not in plan and "cpus" not in plan
    manifest.write_text(CONFIGURED_MANIFEST.format(args="{factr: 3}"))
    error = cluster.run_mosectl("deploy", manifest, status=1).stderr
    assert "pipeline.yaml:4:" in error and "stages[0].args: Model.__init__ has no parameter 'factr'" in error
    manifest.write_text(CONFIGURED_MANIFEST.format(args="{factor: ab}"))
    cluster.mosectl("deploy", manifest)
    assert fetch(f"{cluster.url}/configured", b"2")[2] == b'"abab"'


def test_requirements_of_a_script_are_relative_to_it(cluster: Cluster, tmp_path: Path) -> None:
    (tmp_path / "app").mkdir()
    script = tmp_path / "app" / "server.py"
    script.write_text(CONFIGURED.format(requirements=None))
    options = (script, "--source", tmp_path, "--name", "needs", "--route", "/needs")
    cluster.mosectl("deploy", *options)
    script.write_text(CONFIGURED.format(requirements="needs.txt"))
    assert (
        f"requirements: cannot read {tmp_path}/app/needs.txt"
        in cluster.run_mosectl("plan", "-f", *options, status=1).stderr
    )
    (tmp_path / "app" / "needs.txt").write_text("mosec\nnumpy>=2  # arrays\n")
    assert '+ source.requirements: ["numpy>=2"]' in cluster.mosectl("plan", "-f", *options)
    script.write_text(CONFIGURED.format(requirements=["mosec", "pillow"]))
    assert '+ source.requirements: ["pillow"]' in cluster.mosectl("plan", "-f", *options)


def test_error_for_a_used_route_proposes_another_one(cluster: Cluster, tmp_path: Path) -> None:
    script = tmp_path / "echo.py"
    script.write_text(SERVICE.format(bases="Worker"))
    cluster.mosectl("deploy", script, "--name", "first")
    for command in (["plan", "-f", script], ["deploy", script]):
        error = cluster.run_mosectl(*command, status=1).stderr
        assert "already used by pipeline first" in error and "add `--route /echo`" in error
        cluster.mosectl(*command, "--route", "/echo")
    expect_result(cluster, "/echo")
    expect_result(cluster, "/inference")
    paths = json.loads(fetch(f"{cluster.url}/openapi/metadata.json")[2])["paths"]
    assert paths["/echo"]["post"]["summary"] == "Model"


def test_update_does_not_remove_a_route_silently(cluster: Cluster, tmp_path: Path) -> None:
    script = tmp_path / "moved.py"
    script.write_text(SERVICE.format(bases="Worker"))
    assert "warning" not in cluster.run_mosectl("deploy", script, "--route", "/old").stderr
    for command in (["plan", "-f", script], ["deploy", script]):
        assert "add `--route /old`, or `--route /inference`" in cluster.run_mosectl(*command, status=2).stderr
        expect_result(cluster, "/old")
        warning = cluster.run_mosectl(*command, "--route", "/new").stderr
        assert "does not serve /old" in warning and "deploy again with `--route /old`" in warning
    expect_result(cluster, "/new")


def test_update_does_not_reset_a_scale_or_arguments_silently(cluster: Cluster, tmp_path: Path) -> None:
    script = tmp_path / "resets.py"
    script.write_text(SERVICE.format(bases="Worker"))
    options = (script, "--name", "resets", "--route", "/resets")
    cluster.mosectl("deploy", *options, "--", "--timeout", "30000")
    (stage,) = cluster.json("describe", "resets")["spec"]["stages"]
    assert "set `idle_timeout`" in cluster.run_mosectl("scale", "resets", f"{stage['name']}=0", status=1).stderr
    cluster.mosectl("scale", "resets", f"{stage['name']}=2")
    assert f"~ stages.{stage['name']}.replicas: 2 -> 1" in cluster.mosectl("plan", "-f", *options)
    for command in (["plan", "-f"], ["deploy"]):
        output = cluster.run_mosectl(*command, *options).stderr
        assert "is scaled to 2, but the new revision has 1" in output and "script arguments --timeout," in output
    assert "warning" not in cluster.run_mosectl("plan", "-f", *options).stderr


def test_flags_of_the_gateway_get_a_warning(cluster: Cluster, tmp_path: Path) -> None:
    script = tmp_path / "flags.py"
    script.write_text(SERVICE.format(bases="Worker"))
    output = cluster.run_mosectl("deploy", script, "--route", "/flags", "--", "--cors-origins", "*").stderr
    assert "--cors-origins has no effect here: pass it to `mosectl up`" in output


def test_error_for_a_package_that_nodes_lack_names_requirements(cluster: Cluster, tmp_path: Path) -> None:
    script = tmp_path / "lacking.py"
    script.write_text("import absent_package" + SERVICE.format(bases="Worker"))
    error = cluster.run_mosectl("deploy", script, "--route", "/lacking", status=1).stderr
    assert "No module named 'absent_package'" in error and "add it to `requirements`" in error


def test_first_stage_of_a_manifest_needs_a_type_that_can_be_converted(cluster: Cluster, tmp_path: Path) -> None:
    (tmp_path / "workers.py").write_text(TYPED_WORKERS)

    def deploy(*classes: str, status: int) -> str:
        stages = [{"name": name.lower(), "worker": f"workers:{name}"} for name in classes]
        routes = [{"path": "/typed", "stages": [stage["name"] for stage in stages]}]
        (tmp_path / "pipeline.yaml").write_text(json.dumps({"pipeline": "typed", "stages": stages, "routes": routes}))
        return cluster.run_mosectl("deploy", tmp_path, status=status).stderr

    assert "Files cannot convert requests to list[" in deploy("Files", status=1)
    deploy("Plain", "Files", status=0)


def test_a_folder_and_a_route_may_have_accents(cluster: Cluster, tmp_path: Path) -> None:
    script = tmp_path / "Modèle Café/server.py"
    script.parent.mkdir()
    script.write_text(SERVICE.format(bases="Worker"))
    cluster.mosectl("deploy", script, "--route", "/my café")
    expect_result(cluster, "/my%20caf%C3%A9")
    cluster.mosectl("delete", "modele-cafe")
    # A pipeline with the name that earlier releases derived is updated, and does not get a twin.
    cluster.mosectl("deploy", script, "--route", "/old", "--name", "mod-le-caf")
    cluster.mosectl("deploy", script, "--route", "/old")
    cluster.mosectl("rollback", "mod-le-caf")


def test_deploy_warns_of_a_reference_to_a_variable(cluster: Cluster, tmp_path: Path) -> None:
    (tmp_path / "server.py").write_text(SERVICE.format(bases="Worker"))
    (tmp_path / "pipeline.yaml").write_text(MANIFEST.replace("{A: b}", '{TOKEN: "${TOKEN}"}'))
    output = cluster.run_mosectl("deploy", tmp_path, "--name", "warned", "--route", "/warned").stderr
    assert "stages[0].env: variables in the value of TOKEN are not replaced" in output


def test_ctrl_c_says_that_the_rollout_continues(cluster: Cluster, tmp_path: Path) -> None:
    stage = {"name": "a", "engine": "sh -c 'sleep 600' {socket}"}
    manifest = {"pipeline": "endless", "stages": [stage], "routes": [{"path": "/endless"}]}
    (tmp_path / "app").mkdir()
    (tmp_path / "app/pipeline.yaml").write_text(json.dumps(manifest))
    with Program(tmp_path, PROGRAMS / "mosectl", "deploy", str(tmp_path / "app"), env=cluster.env) as deploy:
        wait_until(lambda: "is accepted" in deploy.output, "the revision is accepted")
        assert deploy.stop(signal.SIGINT) == 130
    assert "mosectl rollout abort endless" in deploy.output
    cluster.mosectl("rollout", "abort", "endless")
