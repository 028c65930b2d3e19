"""The console of the chart has only its own identity, and leaves existing releases working. Needs no cluster."""

import os
import shutil
from pathlib import Path
from typing import Any

import yaml
from kit import Process
from kube import CHART
from rendering import pods_of, render


def containers(*flags: str) -> dict[str, Any]:
    return {container["name"]: container for container in pods_of(render(*flags))["admin"].spec["containers"]}


def test_console_mounts_only_its_own_volume() -> None:
    volume = "admin.volumes[0].name=console,admin.volumeMounts[0].name=console,admin.volumeMounts[0].mountPath=/own"
    found = containers("--set", f"console.role=deployer,console.gatewayUrl=https://a.example,{volume}")
    mounts = {name: [mount["name"] for mount in container["volumeMounts"]] for name, container in found.items()}
    assert mounts["console"] == ["console"] and "console" not in mounts["mosectl"]
    assert found["secrets"]["args"] == ["deployer"]
    assert "--gateway=https://a.example" in found["console"]["args"]


def test_console_can_be_turned_off() -> None:
    assert list(containers("--set=console.enabled=false")) == ["mosectl", "secrets"]
    assert render().keys() - render("--set=console.enabled=false").keys() == {"Service/mosec-console"}


def test_reused_values_of_an_earlier_release_give_the_same_objects(tmp_path: Path) -> None:
    # `--reuse-values` replaces the defaults of the new chart by those of the installed one.
    chart = shutil.copytree(CHART, tmp_path / "mosec")
    values = yaml.safe_load((chart / "values.yaml").read_text())
    del values["console"], values["jobs"]
    (chart / "values.yaml").write_text(yaml.safe_dump(values))
    assert render(chart=chart) == render()


def test_container_waits_if_the_image_has_no_console(tmp_path: Path) -> None:
    console = containers()["console"]
    assert not [key for key in console if key.endswith("Probe")]
    (tmp_path / "mosectl").symlink_to("/bin/false")
    options = {"env": {"PATH": f"{tmp_path}:{os.defpath}"}, "start_new_session": True}
    with Process(console["command"] + console["args"], tmp_path / "log", **options) as process:
        children = Path(f"/proc/{process.pid}/task/{process.pid}/children")
        process.wait_until(lambda: "has no console" in process.output and children.read_text(), "an idle container")
