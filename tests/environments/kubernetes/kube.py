"""Runs kubectl and helm in a namespace of the test."""

import json
import os
import re
import secrets
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Any

import kit
from kit import ROOT

CHART = ROOT / "configs/helm/mosec"
# Only ends a test that has failed. It is shorter than `leaveSeconds`, so an agent that cannot leave is noticed.
TIMEOUT = 280
# Most conditions start kubectl.
wait_until = partial(kit.wait_until, timeout=TIMEOUT, pause=0.75)


def documented_commands(heading: str) -> list[str]:
    """Returns the commands in a section of the manual."""
    page = (ROOT / "docs/guides/install-kubernetes.md").read_text()
    section = re.split(r"\n#+ ", page.split(f"# {heading}\n")[1])[0]
    return re.findall(r"^ *\$ ((?:.*\\\n)*.*)", section, re.MULTILINE)


class Namespace:
    """A new namespace that admits only restricted pods. It is the default of all commands."""

    def __init__(self, directory: Path, image: str) -> None:
        self.name, self.directory, self.image = f"mosec-test-{secrets.token_hex(4)}", directory, image
        self.env = {key: value for key, value in os.environ.items() if not key.startswith(("MOSEC_", "HELM_"))}
        current = json.loads(self.run("kubectl", "config", "view", "--minify", "-o", "json"))["contexts"][0]["context"]
        context = {"name": self.name, "context": {**current, "namespace": self.name}}
        overlay = directory / "kubeconfig"
        overlay.write_text(json.dumps({"current-context": self.name, "contexts": [context]}))
        self.env["KUBECONFIG"] = f"{overlay}:{self.env['KUBECONFIG']}"
        labels = {"pod-security.kubernetes.io/enforce": "restricted"}
        self.create({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": self.name, "labels": labels}})

    def run(self, *command: str | Path, stdin: str = "", check: bool = True, cwd: Path = ROOT) -> str:
        """Returns the output of a command. Without `check`, it includes the errors."""
        result = subprocess.run(
            command, input=stdin, capture_output=True, text=True, env=self.env, cwd=cwd, timeout=TIMEOUT + 60
        )
        assert result.returncode == 0 or not check, f"{command} failed:\n{result.stdout}{result.stderr}"
        return result.stdout if check else result.stdout + result.stderr

    def shell(self, command: str, cwd: Path = ROOT) -> str:
        return self.run("bash", "-eo", "pipefail", "-c", command, cwd=cwd)

    def create(self, manifest: dict[str, Any]) -> None:
        self.run("kubectl", "create", "-f", "-", stdin=json.dumps(manifest))

    def get(self, *arguments: str) -> Any:
        return json.loads(self.run("kubectl", "get", *arguments, "-o", "json"))

    @contextmanager
    def forward(self, target: str, port: int) -> Iterator[int]:
        """Forwards a free local port, and returns its number."""
        log = self.directory / f"forward-{secrets.token_hex(4)}"
        with kit.Process(["kubectl", "port-forward", target, f":{port}"], log, env=self.env) as process:
            yield int(process.wait_until(lambda: re.search(r"127.0.0.1:(\d+) ", process.output), "a forwarded port")[1])

    def save_logs(self) -> Path:
        logs = self.directory / "logs.txt"
        commands = [["get", "pods,pvc,events", "-o", "wide"]]
        commands += [
            ["logs", "--all-containers", "--prefix", pod["metadata"]["name"]] for pod in self.get("pods")["items"]
        ]
        logs.write_text("\n".join(self.run("kubectl", *command, check=False) for command in commands))
        return logs

    def delete(self) -> None:
        # If the namespace still had pods, Kubernetes would look at it again only after half of their grace period.
        self.run("kubectl", "delete", "deploy,sts", "--all")
        wait_until(lambda: "No resources" in self.run("kubectl", "delete", "pods", "--all", "--now"), "no pod is left")
        self.run("kubectl", "delete", "namespace", self.name, f"--timeout={TIMEOUT}s")


class Release:
    """A release of the chart. `prefix` is the start of the names of its objects, if it differs from `name`."""

    def __init__(self, namespace: Namespace, name: str, prefix: str | None = None) -> None:
        self.namespace, self.name, self.prefix = namespace, name, prefix or name
        repository, tag = re.fullmatch(r"(.+?):([^/]+)", namespace.image).groups()
        self.image_flags = ["--set-string", f"image.repository={repository},image.tag={tag}"]

    def helm(self, action: str, *flags: str) -> str:
        waiting = [] if action == "template" else ["--wait", f"--timeout={TIMEOUT}s"]
        return self.namespace.run("helm", action, self.name, CHART, *self.image_flags, *waiting, *flags)

    def admin(self, *command: str, stdin: str = "", check: bool = True) -> str:
        """Runs a command in the admin pod."""
        target = f"deploy/{self.prefix}-admin"
        return self.namespace.run("kubectl", "exec", "-i", target, "--", *command, stdin=stdin, check=check)

    def report(self, *command: str) -> Any:
        return json.loads(self.admin("mosectl", *command, "-o", "json"))

    def deploy_echo(self) -> None:
        script = (ROOT / "examples/echo/server.py").read_text()
        self.admin("sh", "-c", "cat >echo.py && mosectl deploy echo.py", stdin=script)

    def echoes(self) -> bool:
        """Returns whether a request through the Service gets its response."""
        call = f"import urllib.request as r; print(r.urlopen('http://{self.prefix}/inference', b'4711', 30).read())"
        return self.admin("python3", "-c", call, check=False).strip() == "b'4711'"

    def pods(self, component: str | None = None) -> dict[str, Any]:
        labels = f"app.kubernetes.io/instance={self.name}"
        labels += f",app.kubernetes.io/component={component}" if component else ""
        return {pod["metadata"]["name"]: pod for pod in self.namespace.get("pods", "-l", labels)["items"]}

    def pod_ids(self, component: str | None = None) -> set[str]:
        return {pod["metadata"]["uid"] for pod in self.pods(component).values()}

    def secret(self, suffix: str) -> dict[str, str]:
        return self.namespace.get("secret", f"{self.prefix}-{suffix}")["data"]

    def wait_until_settled(self) -> None:
        """Waits until all pods are new and ready, and the cluster has exactly the nodes of these pods."""
        selector = f"app.kubernetes.io/instance={self.name}"
        self.namespace.run("kubectl", "rollout", "status", "deploy,sts", "-l", selector, f"--timeout={TIMEOUT}s")

        def is_stable(pod: dict[str, Any]) -> bool:
            conditions = {condition["type"]: condition["status"] for condition in pod["status"].get("conditions", [])}
            return conditions.get("Ready") == "True" and "deletionTimestamp" not in pod["metadata"]

        wait_until(lambda: all(map(is_stable, self.pods().values())), "the old pods have stopped")
        expected = [(name, "up", False) for name in sorted(self.pods("agent"))]

        def has_expected_nodes() -> bool:
            nodes = self.report("node", "list")
            return sorted((node["name"], node["health"], node["draining"]) for node in nodes) == expected

        wait_until(self.is_in_sync, "all members are in sync")
        wait_until(has_expected_nodes, f"the nodes are {expected}")

    def is_in_sync(self) -> bool:
        return self.admin("mosectl", "cluster", "status", check=False).count(" in-sync ") == len(
            self.pods("control-plane")
        )
