"""Restarts each kind of pod while the OCR example, with its three ONNX models, serves requests."""

import io
import sys
from collections.abc import Callable
from contextlib import AbstractContextManager
from pathlib import Path

import pytest
from kube import Namespace, Release, documented_commands
from load import without_failed_requests

pytestmark = pytest.mark.long
Load = Callable[[str], AbstractContextManager[None]]


@pytest.fixture(scope="module")
def release(namespace: Namespace) -> Release:
    """Deploys with mosectl on this machine, as the manual describes it."""
    release = Release(namespace, "mosec")
    release.helm("install")
    token, forward, login, deploy = documented_commands("Use mosectl on your machine")
    assert forward == "kubectl port-forward service/mosec-control 7400 &"
    home = namespace.directory
    prelude = f"export HOME={home} PATH={Path(sys.executable).parent}:$PATH; unset ${{!XDG_*}}; "
    namespace.shell(token, cwd=home)
    with namespace.forward("service/mosec-control", 7400) as port:
        namespace.shell(prelude + login.replace(":7400", f":{port}"), cwd=home)
        namespace.shell(prelude + deploy)
    return release


@pytest.fixture
def load(release: Release, measurements: list[str]) -> Load:
    from PIL import Image, ImageDraw, ImageFont

    image, file = Image.new("RGB", (320, 240), "white"), io.BytesIO()
    ImageDraw.Draw(image).text((40, 90), "Harbour", "black", ImageFont.load_default(48))
    image.save(file, "PNG")
    return lambda label: without_failed_requests(
        release, f"OCR, {label}", measurements, "/ocr", file.getvalue(), "Harbour", pause=0.1
    )


@pytest.mark.parametrize(
    ("component", "workload"),
    [("agent", "deploy/mosec-agent"), ("control-plane", "sts/mosec-control"), ("gateway", "deploy/mosec-gateway")],
)
def test_rollout_restart(release: Release, load: Load, component: str, workload: str) -> None:
    old_pods = release.pod_ids(component)
    with load(f"rollout restart {workload}"):
        release.namespace.run("kubectl", "rollout", "restart", workload)
        release.wait_until_settled()
    assert not old_pods & release.pod_ids(component)


def test_deleted_agent_pod(release: Release, load: Load) -> None:
    busiest = max(release.report("node", "list"), key=lambda node: node["replicas"])
    assert busiest["replicas"] > 0
    with load("deleted agent pod"):
        release.namespace.run("kubectl", "delete", "pod", busiest["name"])
        release.wait_until_settled()


def test_helm_upgrade(release: Release, load: Load) -> None:
    old_pods = release.pod_ids()
    changes = ",".join(f"{component}.env.TZ=UTC" for component in ("controlPlane", "gateway", "agent", "admin"))
    with load("helm upgrade of all pods"):
        release.helm("upgrade", "--set", changes)
        release.wait_until_settled()
    assert not old_pods & release.pod_ids()
