"""Starts a cluster, as separate daemons or with `mosectl up`, and sends commands to it."""

import json
import re
import subprocess
import uuid
from collections import defaultdict
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from .addresses import free_address
from .client import fetch
from .process import Process
from .sandbox import Sandbox


class Cluster(Sandbox):
    """A sandbox for a cluster. It is empty until `start`, `up` or `start_member` is called.

    Daemons are named `member-1`, `agent-1`, `gateway-1` and so on. A flag such as `--listen=ADDRESS` replaces the one
    that a daemon gets by default. `options` are those of `Sandbox`.
    """

    def __init__(self, members: int = 1, **options: Any) -> None:
        super().__init__(**options)
        self.members = range(1, members + 1)
        #: `host:port` by name of the daemon. A daemon keeps its addresses if it restarts.
        self.addresses: dict[str, str] = defaultdict(free_address)
        self.admin_addresses: dict[str, str] = defaultdict(free_address)
        #: The URL of each gateway that has been started.
        self.urls: list[str] = []

    @property
    def url(self) -> str:
        return self.urls[0]

    @property
    def control_plane(self) -> str:
        return ",".join(self.addresses[f"member-{number}"] for number in self.members)

    def agent_url(self, number: int = 1) -> str:
        """Returns the URL below which an agent provides `/metrics` and `/healthz`."""
        return f"http://{self.admin_addresses[f'agent-{number}']}"

    def up(self, *flags: object, **options: Any) -> Process:
        """Starts the whole cluster as the daemon `up`, and waits until it is ready."""
        daemon = self.spawn("up", "mosectl", "up", *_with_defaults({"--port": 0}, flags), **options)
        self.urls = [self.wait_until(lambda: re.search(r"ready on (\S+://\S+)\s", daemon.output), "`mosectl up`")[1]]
        return daemon

    def start(self, agents: int = 1, gateways: int = 1) -> None:
        """Starts the members, agents and gateways, and waits until they are connected."""
        for number in self.members:
            self.start_member(number)
        for number in range(agents):
            self.start_agent(number + 1)
        for number in range(gateways):
            self.start_gateway(number + 1)
        self.wait_until_ready()

    def wait_until_ready(self) -> None:
        """Waits until all running agents and gateways are healthy and report to the leader, as `deploy` needs."""
        names = [name for name in self.daemons if name.startswith(("agent-", "gateway-"))]
        urls = [f"{self.admin_addresses.get(name) or self.addresses[name]}/healthz" for name in names]
        self.wait_until(lambda: all(fetch(url).status == 200 for url in urls), f"healthy {names}", ignore=(OSError,))

        def are_up() -> bool:
            status = self.status()
            return {each["name"] for each in status["nodes"] + status["gateways"] if each["health"] == "up"} >= {*names}

        # `status` fails until the members have started and elected a leader.
        self.wait_until(are_up, f"reports of {names}", ignore=(AssertionError,))

    def start_member(self, number: int = 1, *flags: object, **options: Any) -> Process:
        name = f"member-{number}"
        self.identity("admin", "operator")
        settings = {"--cluster-id": "test", "--member-id": number, "--data-dir": name, "--ca-dir": "ca"}
        if number in self.members:
            settings["--initial-members"] = ",".join(f"{n}={self.addresses[f'member-{n}']}" for n in self.members)
        settings |= {"--listen": self.addresses[name], "--admin": self.admin_addresses[name]}
        return self.start_daemon("mosec-control-plane", name, settings, flags, **options)

    def start_agent(self, number: int = 1, *flags: object, joins: bool = False, **options: Any) -> Process:
        """Starts an agent. If `joins`, it gets no identity, so `flags` must contain a join token."""
        name = f"agent-{number}"
        if not joins:
            self.identity("agent", name)
        settings = {"--listen": self.addresses[name], "--admin": self.admin_addresses[name]}
        settings["--control-plane"] = self.control_plane
        return self.start_daemon("mosec-node-agent", name, settings, flags, **options)

    def start_gateway(self, number: int = 1, *flags: object, **options: Any) -> Process:
        name = f"gateway-{number}"
        self.identity("gateway", name)
        host, port = self.addresses[name].split(":")
        if (url := f"http://{host}:{port}") not in self.urls:
            self.urls.append(url)
        settings = {"--control-plane": self.control_plane, "--address": host, "--port": port}
        return self.start_daemon("mosec-gateway", name, settings, flags, **options)

    def start_daemon(
        self, program: str, name: str, settings: Mapping[str, object], flags: Sequence[object], **options: Any
    ) -> Process:
        """Starts a member, agent or gateway. The option `launcher` is a command that runs it."""
        flags = _with_defaults({"--identity": self.directory / f"{name}-identity", **settings}, flags)
        return self.spawn(name, *options.pop("launcher", ()), program, *flags, **options)

    def identity(self, role: str, name: str) -> Path:
        """Returns the directory `NAME-identity`. Creates it and the certificate authority `ca` if they are missing."""
        out = self.directory / f"{name}-identity"
        if not (self.directory / "ca").exists():
            self.run("mosectl", "ca", "init", "--dir=ca")
        if not out.exists():
            self.run("mosectl", "ca", "issue", "--dir=ca", f"--role={role}", f"--name={name}", f"--out={out}")
        return out

    def run_mosectl(
        self, *arguments: object, env: Mapping[str, object] = {}, **options: Any
    ) -> subprocess.CompletedProcess[str]:
        """Same as `run`, for a command of `mosectl` that the administrator sends to this cluster."""
        return self.run("mosectl", *arguments, env=self._as_admin(env), **options)

    def start_mosectl(self, *arguments: object) -> Process:
        """Same as `run_mosectl`, but in the background."""
        return self.start_command("mosectl", *arguments, env=self._as_admin({}))

    def _as_admin(self, env: Mapping[str, object]) -> Mapping[str, object]:
        # `mosectl` finds the cluster of `up` through XDG_RUNTIME_DIR.
        if "up" not in self.daemons:
            identity = self.identity("admin", "operator")
            env = {"MOSEC_CONTROL_PLANE": self.control_plane, "MOSEC_IDENTITY": identity, **env}
        return env

    def mosectl(self, *arguments: object, **options: Any) -> str:
        """Returns the standard output of a command, without the last line break."""
        return self.run_mosectl(*arguments, **options).stdout.removesuffix("\n")

    def json(self, *arguments: object, **options: Any) -> Any:
        """Returns the JSON output of a command. For `logs`, which prints one value per line, returns a list."""
        text = self.mosectl(*arguments, "--output=json", **options)
        return [json.loads(line) for line in text.splitlines()] if arguments[0] == "logs" else json.loads(text)

    def status(self) -> Any:
        return self.json("status")

    def deploy(self, pipeline: Path | Mapping[str, Any], *flags: object, **options: Any) -> str:
        """Deploys a file, or a manifest whose `source` is an absolute path. Returns when the gateways serve it."""
        if not isinstance(pipeline, Path):
            manifest, pipeline = pipeline, self.directory / f"{uuid.uuid4()}.yaml"
            pipeline.write_text(json.dumps(manifest, default=str))
        return self.mosectl("deploy", pipeline, *flags, **options)


def _with_defaults(defaults: Mapping[str, object], flags: Sequence[object]) -> list[object]:
    given = {str(flag).partition("=")[0] for flag in flags}
    return [*(f"{flag}={value}" for flag, value in defaults.items() if flag not in given), *flags]
