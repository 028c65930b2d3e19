"""Renders the chart without a cluster."""

import json
import subprocess
from pathlib import Path
from typing import Any

import yaml
from kube import CHART

OPERATOR = [f"--api-versions=monitoring.coreos.com/v1/{kind}" for kind in ("ServiceMonitor", "PrometheusRule")]


def template(
    *flags: str, values: str | dict[str, Any] = "", name: str = "mosec", chart: Path = CHART
) -> subprocess.CompletedProcess[str]:
    """`values` is the content of a file. Helm reads numbers in files differently from those of `--set`."""
    command = ["helm", "template", name, str(chart), "--namespace=test", "--kube-version=1.30.0", "--values=-", *flags]
    text = values if isinstance(values, str) else json.dumps(values, ensure_ascii=False)
    return subprocess.run(command, input=text, capture_output=True, text=True)


def render(*flags: str, **options: Any) -> dict[str, Any]:
    return objects_of(template(*flags, **options))


def objects_of(result: subprocess.CompletedProcess[str]) -> dict[str, Any]:
    """Returns the objects by KIND/NAME."""
    assert result.returncode == 0, result.stderr
    items = list(filter(None, yaml.load_all(result.stdout, yaml.CSafeLoader)))
    objects = {f"{item['kind']}/{item['metadata']['name']}": item for item in items}
    assert len(objects) == len(items), "two objects have the same name"
    return objects


class Pod:
    """The pod of a Deployment or StatefulSet, with its first container."""

    def __init__(self, owner: dict[str, Any]) -> None:
        self.owner = owner["spec"]
        self.metadata, self.spec = self.owner["template"]["metadata"], self.owner["template"]["spec"]
        self.container = self.spec["containers"][0]
        self.env = {entry["name"]: entry.get("value", entry.get("valueFrom")) for entry in self.container["env"]}
        assert len(self.env) == len(self.container["env"]), "two variables have the same name"

    def volume_at(self, path: str) -> dict[str, Any]:
        [name] = [mount["name"] for mount in self.container["volumeMounts"] if mount["mountPath"] == path]
        [volume] = [volume for volume in self.spec["volumes"] if volume["name"] == name]
        return {key: value for key, value in volume.items() if key != "name"}


def pods_of(objects: dict[str, Any]) -> dict[str, Pod]:
    """Returns the pods by the name of their owner, without the prefix `mosec-`."""
    owners = [item for item in objects.values() if item["kind"] in ("Deployment", "StatefulSet")]
    return {owner["metadata"]["name"].removeprefix("mosec-"): Pod(owner) for owner in owners}
