"""Docker and Podman with their own data, so that tests can kill them and count their containers."""

import contextlib
import json
import os
import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Self

from containers.registry import Registry
from kit import Sandbox

PATH = f"{os.environ['PATH']}:/usr/sbin:/sbin"


class Runtime(Sandbox):
    """Its containers and images are removed at the end of the `with` block."""

    name: str
    #: The variables with which a client finds this runtime.
    variables: dict[str, object]

    def __init__(self, registry: Registry) -> None:
        super().__init__(env={"PATH": PATH}, inherit=False)
        self.registry = registry

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        try:
            self.remove_containers()
        finally:
            super().__exit__(kind, error, traceback)
            # A daemon that was killed leaves mounts, which have kept the directory.
            mounts = [line.split()[1] for line in Path("/proc/mounts").read_text().splitlines()]
            for mount in reversed([each for each in mounts if Path(each).is_relative_to(self.directory)]):
                subprocess.run(["umount", mount], check=True)
            shutil.rmtree(self.directory, ignore_errors=True)

    def command(self, *arguments: object, **options: Any) -> str:
        """Runs the client as a user who has logged in to the registry, and returns its output."""
        login = {"DOCKER_CONFIG": self.registry.login, "REGISTRY_AUTH_FILE": self.registry.login / "config.json"}
        return self.run(self.name, *arguments, env=self.variables | login, **options).stdout

    def ids(self) -> set[str]:
        """Returns the IDs of all containers, including those that have ended or never started."""
        return set(self.command("ps", "--all", "--quiet", "--no-trunc").split())

    def containers(self) -> list[Any]:
        """Returns the result of `inspect` for all containers."""
        ids = self.ids()
        return json.loads(self.command("inspect", *ids, status=None)) if ids else []

    def has_image(self, image: str) -> bool:
        return bool(json.loads(self.command("image", "inspect", image, status=None)))

    def remove_containers(self) -> None:
        if ids := self.ids():
            self.command("kill", *ids, status=None)
            self.command("rm", "--force", "--volumes", *ids, status=None)

    def servers(self) -> dict[int, dict[str, str]]:
        """Returns a process of each running container with its variables. Asks the kernel, not the runtime."""
        found: dict[Path, tuple[int, dict[str, str]]] = {}
        for pid in sorted(int(each.name) for each in Path("/proc").glob("[0-9]*")):
            with contextlib.suppress(OSError):
                lines = Path(f"/proc/{pid}/environ").read_text(errors="replace").split("\0")
                if self.registry.mark in lines:
                    variables = dict(line.split("=", 1) for line in lines if "=" in line)
                    found.setdefault(Path(f"/proc/{pid}/ns/pid").readlink(), (pid, variables))
        return dict(found.values())


class Docker(Runtime):
    """As under systemd, containerd is a separate daemon, so that containers survive a kill of `dockerd`."""

    name = "docker"

    def __enter__(self) -> Self:
        self.socket = self.directory / "docker.sock"
        self.variables = {"DOCKER_HOST": f"unix://{self.socket}"}
        (self.directory / "daemon.json").write_text("{}")
        (self.directory / "containerd.toml").write_text(
            f"""
            version = 2
            root = "{self.directory}/containerd"
            state = "{self.directory}/containerd-state"
            disabled_plugins = ["io.containerd.grpc.v1.cri", "io.containerd.internal.v1.opt"]
            grpc.address = "{self.directory}/containerd.sock"
            """
        )
        self.spawn("containerd", "containerd", "--config=containerd.toml")
        self.wait_until((self.directory / "containerd.sock").exists, "containerd")
        self.start()
        return self

    def start(self) -> None:
        files = {
            "config-file": "daemon.json",
            "containerd": "containerd.sock",
            "data-root": "data",
            "exec-root": "state",
            "pidfile": "dockerd.pid",
        }
        flags = [f"--{flag}={self.directory / name}" for flag, name in files.items()]
        self.spawn("dockerd", "dockerd", f"--host=unix://{self.socket}", *flags)
        self.wait_until(lambda: self.command("version"), "dockerd", ignore=(AssertionError,))


class Podman(Runtime):
    name = "podman"

    def __enter__(self) -> Self:
        files = {
            # Podman's default limits exceed the hard limits of some machines.
            "CONTAINERS_CONF": f"""
                containers.default_ulimits = ["nofile=1024:1024", "nproc=4096:4096"]
                network.network_config_dir = "{self.directory}/networks"
                [engine]
                runtime = "runc"
                cgroup_manager = "cgroupfs"
                events_logger = "none"
                tmp_dir = "{self.directory}/temporary"
                """,
            "CONTAINERS_STORAGE_CONF": f"""
                [storage]
                driver = "overlay"
                graphroot = "{self.directory}/data"
                runroot = "{self.directory}/state"
                options.overlay.skip_mount_home = "true"
                """,
            "CONTAINERS_REGISTRIES_CONF": f"""
                [[registry]]
                location = "{self.registry.address}"
                insecure = true
                """,
        }
        self.variables = {name: self.directory / name.lower() for name in files}
        for name, text in files.items():
            (self.directory / name.lower()).write_text(text)
        self.command("ps")
        return self


class RecordingClient:
    """A directory for the `PATH`, whose `docker` is the script `recording-client`."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.path = f"{directory}:{PATH}"
        (directory / "calls").mkdir(parents=True)
        (directory / "real").symlink_to(shutil.which("docker") or "docker")
        shutil.copy(Path(__file__).parent / "recording-client", directory / "docker")

    @contextlib.contextmanager
    def holding(self, command: str) -> Iterator[None]:
        """Lets the calls of a command such as `pull` wait until the end of the `with` block."""
        file = self.directory / f"hold-{command}"
        file.touch()
        try:
            yield
        finally:
            file.unlink()

    def arguments(self) -> list[str]:
        """Returns the arguments of all calls."""
        return self._read("arguments")

    def variables(self) -> list[str]:
        """Returns `NAME=VALUE` for the variables of all calls."""
        return self._read("variables")

    def _read(self, suffix: str) -> list[str]:
        return [item for file in self.directory.glob(f"calls/*.{suffix}") for item in file.read_text().split("\0")]
