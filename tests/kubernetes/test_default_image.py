"""Checks the default name of the image, which depends on the objects that Helm finds in the cluster."""

import json
import re
from functools import cache
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from threading import Thread
from typing import Any

import pytest
from rendering import render, template

OLD, NEW = "mosec/agent", "mosec.invalid/agent"
WITH_LOOKUPS = ("--dry-run=server", "--is-upgrade", "--disable-openapi-validation")


@pytest.fixture(autouse=True)
def own_cache(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("KUBECACHEDIR", str(tmp_path))


@cache
def discovery() -> dict[str, Any]:
    """Returns the pages on which an API server lists the kinds of objects, by their paths."""
    kinds = {(item["apiVersion"], item["kind"]) for item in render().values()} | {("v1", "Pod")}
    versions = {version for version, _ in kinds} - {"v1"}
    groups = [{"name": each.split("/")[0], "versions": [{"groupVersion": each, "version": "v1"}]} for each in versions]
    pages: dict[str, Any] = {
        "/version": {"major": "1", "minor": "30", "gitVersion": "v1.30.0"},
        "/api": {"versions": ["v1"]},
        "/apis": {"groups": groups},
    }
    for version, kind in kinds:
        path = "/api/v1" if version == "v1" else f"/apis/{version}"
        page = pages.setdefault(path, {"groupVersion": version, "resources": []})
        page["resources"].append({"name": f"{kind.lower()}s", "kind": kind, "namespaced": True})
    return pages


def repositories(directory: Path, objects: dict[str, Any], *flags: str) -> set[str]:
    """Renders the chart with a stand-in for the API server, which has these objects by their paths."""

    class Api(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            found = (discovery() | objects).get(self.path.partition("?")[0])
            self.send_response(200 if found else 404)
            self.send_header("content-type", "application/json")
            self.end_headers()
            self.wfile.write(json.dumps(found or {}).encode())

    (config := directory / "config").touch(0o600)
    with ThreadingHTTPServer(("127.0.0.1", 0), Api) as server:
        Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        address = f"--kube-apiserver=http://127.0.0.1:{server.server_port}"
        result = template(*WITH_LOOKUPS, f"--kubeconfig={config}", address, *flags)
        server.shutdown()
    assert result.returncode == 0, result.stderr
    return set(re.findall(r'image: "(.+):', result.stdout))


def installation(repository: str, policy_of_pod: str | None) -> dict[str, Any]:
    member = {"name": "member", "image": f"{repository}:0.2.0", "imagePullPolicy": "Never"}
    sidecar = {"name": "proxy", "image": "proxy.invalid/proxy:1", "imagePullPolicy": "Always"}
    owner = {"apiVersion": "apps/v1", "kind": "StatefulSet", "spec": {"template": {"spec": {"containers": [member]}}}}
    containers = [sidecar, member | {"imagePullPolicy": policy_of_pod}]
    pod = {"apiVersion": "v1", "kind": "Pod", "spec": {"containers": containers}}
    return {
        "/apis/apps/v1/namespaces/test/statefulsets/mosec-control": owner,
        "/api/v1/namespaces/test/pods/mosec-control-1": pod if policy_of_pod else None,
    }


def test_no_registry_can_supply_the_image_of_a_new_installation(tmp_path: Path) -> None:
    assert repositories(tmp_path, {}) == {NEW}


@pytest.mark.parametrize(
    ("installed", "policy_of_pod", "expected"),
    [(OLD, "Never", OLD), (OLD, None, OLD), (OLD, "Always", NEW), (NEW, "Never", NEW)],
)
def test_upgrade_keeps_the_name_unless_pulls_are_forced(
    tmp_path: Path, installed: str, policy_of_pod: str | None, expected: str
) -> None:
    assert repositories(tmp_path, installation(installed, policy_of_pod)) == {expected}


def test_installation_can_change_to_the_new_name(tmp_path: Path) -> None:
    assert repositories(tmp_path, installation(OLD, "Never"), f"--set=image.repository={NEW}") == {NEW}
