"""Renders the chart as Flux, Argo CD, umbrella charts and upgrades do."""

import json
import shutil
import subprocess
from pathlib import Path

from kube import CHART, ROOT
from rendering import OPERATOR, pods_of, render

FIRST_RELEASE_WITH_CHART = "2dce8139"


def test_chart_has_copies_because_flux_drops_links() -> None:
    assert not [path for path in CHART.rglob("*") if path.is_symlink()]
    for source in (ROOT / "configs/grafana/dashboards", ROOT / "configs/prometheus/rules"):
        difference = subprocess.run(["diff", "-rq", source, CHART / "files" / source.name])
        assert difference.returncode == 0, "the copies in the chart are not up to date: run `make dashboards`"


def test_service_monitor_does_not_need_the_label_that_argo_cd_overwrites() -> None:
    objects = render(*OPERATOR)
    labels = objects["Service/mosec-metrics"]["metadata"]["labels"] | {"app.kubernetes.io/instance": "application"}
    assert objects["ServiceMonitor/mosec"]["spec"]["selector"]["matchLabels"].items() <= labels.items()


def test_umbrella_chart_can_have_two_clusters(tmp_path: Path) -> None:
    shutil.copytree(CHART, tmp_path / "charts/mosec")
    dependencies = [{"name": "mosec", "version": "*", "alias": name, "condition": f"{name}.enabled"} for name in "ab"]
    chart = {"apiVersion": "v2", "name": "shop", "version": "1.0.0", "dependencies": dependencies}
    (tmp_path / "Chart.yaml").write_text(json.dumps(chart))
    values = """
    global: {team: shop}
    a: {enabled: true, gateway: {resources: {limits: {cpu: null, memory: 3Gi}}}}
    b: {enabled: true, fullnameOverride: second}
    """
    pods = pods_of(render(*OPERATOR, chart=tmp_path, values=values))
    assert len(pods) == 8
    for name, pod in pods.items():
        selector = pod.owner["selector"]["matchLabels"].items()
        assert [other for other in pods if selector <= pods[other].metadata["labels"].items()] == [name]
    assert pods["second-agent"].env["MOSEC_CONTROL_PLANE"].startswith("second-control-1.")
    assert pods["gateway"].container["resources"]["limits"] == {"memory": "3Gi"}


def test_values_of_a_release_can_be_reused(tmp_path: Path) -> None:
    archive = subprocess.check_output(["git", "archive", FIRST_RELEASE_WITH_CHART, "configs"], cwd=ROOT)
    subprocess.run(["tar", "-x"], input=archive, cwd=tmp_path, check=True)
    released = tmp_path / CHART.relative_to(ROOT)
    # With --reuse-values, the old defaults replace the new ones.
    chart = shutil.copytree(CHART, tmp_path / "new")
    shutil.copy(released / "values.yaml", chart)
    before, after = render(chart=released), render(chart=chart)
    assert after == render() and before.keys() <= after.keys()
    for name, pod in pods_of(before).items():
        for immutable in ("selector", "serviceName", "podManagementPolicy", "volumeClaimTemplates"):
            assert pod.owner.get(immutable) == pods_of(after)[name].owner.get(immutable)
    assert render("--set=ingress.enabled=true", chart=chart).keys() - after.keys() == {"Ingress/mosec"}
