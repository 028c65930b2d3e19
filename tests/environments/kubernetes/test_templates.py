"""Checks the objects of the chart without a cluster."""

import re
import subprocess
import tomllib
from pathlib import Path

import pytest
import yaml
from kube import CHART, ROOT
from rendering import OPERATOR, render, template


def test_chart_passes_the_linter_and_has_the_version_of_the_project() -> None:
    subprocess.run(["helm", "lint", "--strict", "--kube-version=1.30.0", CHART], check=True)
    version = tomllib.loads((ROOT / "Cargo.toml").read_text())["workspace"]["package"]["version"]
    chart = yaml.safe_load((CHART / "Chart.yaml").read_text())
    assert (chart["version"], chart["appVersion"]) == (version, version)


def test_output_is_always_the_same_and_has_no_secrets() -> None:
    objects = render()
    assert objects == render("--is-upgrade")
    assert not [key for key in objects if key.startswith(("Secret/", "ServiceMonitor/", "PrometheusRule/"))]


@pytest.mark.parametrize(
    ("image", "policy"),
    [
        ("{}", "Never"),
        ("{pullPolicy: IfNotPresent}", "IfNotPresent"),
        ("{repository: docker.io/mosec/agent}", "Never"),
        ("{repository: 'localhost:5000/mosec/agent'}", "IfNotPresent"),
        ("{repository: team/mosec, pullPolicy: Always}", "Always"),
    ],
)
def test_only_an_image_of_the_user_is_pulled(image: str, policy: str) -> None:
    assert set(re.findall(r"imagePullPolicy: (\w+)", template(values=f"image: {image}").stdout)) == {policy}


def test_members_can_be_upgraded_first() -> None:
    before, after = render("--set", "image.tag=old"), render("--set", "image.tag=old,controlPlane.imageTag=new")
    assert [key for key in before if before[key] != after[key]] == ["StatefulSet/mosec-control"]
    assert after["StatefulSet/mosec-control"] == render("--set", "image.tag=new")["StatefulSet/mosec-control"]


def test_package_has_the_dashboards_and_rules_of_the_repository(tmp_path: Path) -> None:
    subprocess.run(["helm", "package", CHART, "--destination", tmp_path], check=True)
    objects = render(*OPERATOR, chart=next(tmp_path.glob("*.tgz")))
    dashboards, rules = list(ROOT.glob("configs/grafana/dashboards/*")), list(ROOT.glob("configs/prometheus/rules/*"))
    assert dashboards and rules
    for file in dashboards:
        assert objects[f"ConfigMap/mosec-dashboard-{file.stem}"]["data"] == {f"mosec-{file.name}": file.read_text()}
    for file in rules:
        assert objects[f"PrometheusRule/mosec-{file.stem}"]["spec"] == yaml.safe_load(file.read_text())


def test_service_monitor_sets_the_jobs_that_the_rules_use() -> None:
    objects = render(*OPERATOR)
    monitor = objects["ServiceMonitor/mosec"]["spec"]
    services = [key for key in objects if key.startswith("Service/")]
    selector = monitor["selector"]["matchLabels"].items()
    assert [key for key in services if selector <= objects[key]["metadata"]["labels"].items()] == [
        "Service/mosec-metrics"
    ]
    job, instance = monitor["endpoints"][0]["relabelings"]
    assert (instance["sourceLabels"], instance["targetLabel"]) == (["__meta_kubernetes_pod_name"], "instance")
    jobs = set()
    for key in ("StatefulSet/mosec-control", "Deployment/mosec-gateway", "Deployment/mosec-agent"):
        labels = objects[key]["spec"]["template"]["metadata"]["labels"]
        meta = {"__meta_kubernetes_pod_label_" + re.sub(r"\W", "_", name): value for name, value in labels.items()}
        jobs.add(job["replacement"].replace("$1", meta[job["sourceLabels"][0]]))
    assert jobs == set(re.findall(r'job="([\w-]+)"', (ROOT / "configs/prometheus/rules/mosec.yml").read_text()))


def test_monitoring_can_be_forced_on_and_off() -> None:
    assert "ServiceMonitor/mosec" in render("--set", "monitoring.serviceMonitor=true")
    objects = render(
        *OPERATOR, "--set", "monitoring.serviceMonitor=false,monitoring.rules=false,monitoring.dashboards=false"
    )
    assert not [key for key in objects if re.search("Monitor|Rule|dashboard", key)]


def test_pools_inherit_from_agent_and_request_gpus() -> None:
    values = "agent.gpus=2,agent.env.A=1,pools.cpu.gpus=0,pools.cpu.env.MOSEC_ISOLATION=required"
    objects = render("--set", values)
    for name, limits, unavailable, isolation in [
        ("agent", {"nvidia.com/gpu": 2}, 1, "auto"),
        ("agent-cpu", None, 0, "required"),
    ]:
        spec = objects[f"Deployment/mosec-{name}"]["spec"]
        pod = spec["template"]["spec"]
        [container] = pod["containers"]
        env = {variable["name"]: variable.get("value") for variable in container["env"]}
        assert len(env) == len(container["env"])
        assert (env["A"], env["MOSEC_ISOLATION"]) == ("1", isolation)
        assert container["resources"].get("limits") == limits
        assert ("tolerations" in pod, "NVIDIA_VISIBLE_DEVICES" in env) == (bool(limits), not limits)
        assert spec["strategy"]["rollingUpdate"]["maxUnavailable"] == unavailable
        assert pod["terminationGracePeriodSeconds"] > int(env["MOSEC_LEAVE_ON_STOP"].removesuffix("s"))
        assert objects[f"PodDisruptionBudget/mosec-{name}"]["spec"]["selector"] == spec["selector"]


def test_replicas_can_be_left_to_an_autoscaler() -> None:
    objects = render("--set", "gateway.replicas=null,agent.replicas=0,pools.a.replicas=null")
    replicas = [objects[f"Deployment/mosec-{name}"]["spec"].get("replicas") for name in ("gateway", "agent", "agent-a")]
    assert replicas == [None, 0, None]


def test_names_of_all_releases_are_valid_and_differ() -> None:
    seen: set[str] = set()
    for name in ("a" * 36, "a" * 37, "a" * 53, "a" * 52 + "b", "1st", "a.b", "a-b", "true"):
        objects = render("--set", "pools.twelve-chars.gpus=1,monitoring.dashboards=false", name=name)
        assert not seen & objects.keys()
        seen |= objects.keys()
        for key in objects:
            kind, object_name = key.split("/")
            # Kubernetes appends a hash to the name of a StatefulSet, and uses the result as a label.
            assert len(object_name) <= (52 if kind == "StatefulSet" else 63), key
            assert re.fullmatch("[a-z][a-z0-9-]*[a-z0-9]", object_name), key


@pytest.mark.parametrize(
    ("value", "message"),
    [
        ("controlPlane.members=2", "members"),
        ("agent.gpu=1", "gpu"),
        ("agent.gpus=half", "gpus"),
        ("image.repository=mosec:1", "repository"),
        ("pools.A100.gpus=1", "A100"),
        ("agent.arenaMiB=4096", "raise it to 1.25 times arenaMiB"),
        (r"agent.resources.limits.nvidia\.com/gpu=0.5", "has 0.5 of nvidia.com/gpu: set a whole number"),
        ("agent.leaveSeconds=null", "leaveSeconds"),
        ("agent.resources.limits.memory=8GB", "memory"),
        ("agent.resources.limits.memory=1G", "agent.resources requests 1Gi of memory, but has a limit of 1G"),
        ("pools.a.maxSurge=0%,pools.a.maxUnavailable=0", "pools.a.maxSurge and maxUnavailable are both 0"),
        ("admin.volumeMounts[0].name=a,admin.volumeMounts[0].mountPath=/a", 'admin mounts the unknown volume "a"'),
    ],
)
def test_invalid_values_are_named(value: str, message: str) -> None:
    result = template("--set", value)
    assert result.returncode != 0 and message in result.stderr
