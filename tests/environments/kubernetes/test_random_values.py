"""The API server accepts the chart with all values that its schema allows. MOSEC_TEST_SEEDS=7..8 repeats one seed."""

import json
import os
import re
from collections.abc import Iterator
from random import Random
from typing import Any

import pytest
from kube import Namespace
from random_values import draw_values
from rendering import objects_of, pods_of, template

# A schema cannot compare two values, so the templates reject these.
CONTRADICTIONS = "raise it to 1.25 times arenaMiB|are both 0|mounts the unknown volume"


def pytest_generate_tests(metafunc: pytest.Metafunc) -> None:
    seeds = os.environ.get("MOSEC_TEST_SEEDS", "0..200" if "MOSEC_TEST_LONG" in os.environ else "0..8")
    metafunc.parametrize("seed", range(*map(int, seeds.split(".."))))


def test_api_server_accepts_random_values(namespace: Namespace, seed: int) -> None:
    random = Random(seed)
    for _ in range(20):
        values = draw_values(random)
        result = template(f"--namespace={namespace.name}", values=values)
        if not re.search(CONTRADICTIONS, result.stderr):
            break
    print(json.dumps(values))
    objects = objects_of(result)
    # The API server does not check the name of an image.
    for pod in pods_of(objects).values():
        assert re.fullmatch(r"\S+:\w[\w.-]*(@sha256:\w+)?", pod.container["image"])
    items = [part for item in objects.values() for part in parts_to_check(item)]
    manifest = json.dumps({"apiVersion": "v1", "kind": "List", "items": items})
    namespace.run("kubectl", "apply", "--server-side", "--dry-run=server", "-f", "-", stdin=manifest)


def parts_to_check(item: dict[str, Any]) -> Iterator[dict[str, Any]]:
    if item["apiVersion"].startswith("monitoring.coreos.com/"):
        # The cluster may lack these types, but all types have the same rules for labels.
        yield {"apiVersion": "v1", "kind": "ConfigMap", "metadata": item["metadata"]}
        return
    yield item
    if item["kind"] == "StatefulSet":
        # Kubernetes may check its pods and claims only when it creates them.
        pod, [claim] = item["spec"]["template"], item["spec"]["volumeClaimTemplates"]
        volumes = [*pod["spec"]["volumes"], {"name": claim["metadata"]["name"], "emptyDir": {}}]
        pod = pod | {"spec": pod["spec"] | {"volumes": volumes}}
        yield {"apiVersion": "v1", "kind": "PodTemplate", "metadata": item["metadata"], "template": pod}
        yield claim
