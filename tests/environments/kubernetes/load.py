"""Sends requests from a pod through the Service of a release."""

import base64
import json
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from kube import TIMEOUT, Release, wait_until


@contextmanager
def without_failed_requests(
    release: Release,
    label: str,
    measurements: list[str],
    path: str = "/inference",
    body: bytes = b"4711",
    expected: str = "4711",
    pause: float = 0.05,
) -> Iterator[None]:
    """Runs four clients during the block. Each response must have status 200 and contain `expected`."""
    namespace = release.namespace
    files = {"client.py": Path(__file__).with_name("load_client.py").read_bytes(), "body": body}
    data = {name: base64.b64encode(content).decode() for name, content in files.items()}
    container = {
        "name": "load",
        "image": namespace.image,
        "imagePullPolicy": next(iter(release.pods().values()))["spec"]["containers"][0]["imagePullPolicy"],
        "command": ["python3", "/load/client.py", release.prefix, path, "/load/body", expected, str(pause)],
        "volumeMounts": [{"name": "load", "mountPath": "/load"}],
        "securityContext": {"allowPrivilegeEscalation": False, "capabilities": {"drop": ["ALL"]}},
    }
    pod = {
        "containers": [container],
        "volumes": [{"name": "load", "configMap": {"name": "load"}}],
        "restartPolicy": "Never",
        "activeDeadlineSeconds": 4 * TIMEOUT,
        "securityContext": {"runAsNonRoot": True, "runAsUser": 10001, "seccompProfile": {"type": "RuntimeDefault"}},
    }

    def totals() -> dict[str, Any]:
        return json.loads(namespace.run("kubectl", "logs", "--tail=1", "load") or '{"ok": 0, "failed": 0}')

    def wait_for_more_responses() -> dict[str, Any]:
        before = totals()["ok"]
        return wait_until(lambda: (now := totals()) and (now["failed"] or now["ok"] >= before + 8) and now, "responses")

    namespace.create({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "load"}, "binaryData": data})
    try:
        namespace.create({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "load"}, "spec": pod})
        namespace.run("kubectl", "wait", "--for=condition=Ready", "pod/load", f"--timeout={TIMEOUT}s")
        wait_for_more_responses()
        start = time.monotonic()
        yield
        result = wait_for_more_responses()
    finally:
        namespace.run("kubectl", "delete", "--ignore-not-found", "pod/load", "configmap/load")
    measurements.append(
        f"{label}: {time.monotonic() - start:.0f} s, {result['failed']} of {result['ok'] + result['failed']} requests "
        f"failed, the slowest took {result['slowest']:.2f} s"
    )
    assert result["failed"] == 0, result["first"]
