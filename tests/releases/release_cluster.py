"""Starts and manages a cluster in the way that users of one release do: with the names of that release."""

from collections.abc import Callable, Mapping, Sequence
from http.client import HTTPException
from typing import Any

from kit import Cluster, Process, free_address
from kit.waiting import T

CLUSTER_ID = "released"

# Later names of flags and commands, and the first ones. A release is given the one that its help shows.
EARLIER = {
    "--attempt": ["--round"],
    "--ca-dir": ["--ca"],
    "--data-dir": ["--state-dir", "--data"],
    "--initial-members": ["--peers"],
    "--join-token": ["--join"],
    "--member-id": ["--node-id"],
    "mosectl rollout set-weight": ["mosectl traffic"],
}


class ReleaseCluster(Cluster):
    """`names` is the record of the release, and the programs may be of a later build. Agents are named `node-N`."""

    def __init__(self, names: dict[str, Any], **options: Any) -> None:
        # No hub listens at this address.
        super().__init__(inherit=False, env={"HF_ENDPOINT": f"http://{free_address()}"}, **options)
        self.names = names
        #: Requests that the pipelines of `live_names.prepare` serve.
        self.samples: list[dict[str, Any]] = []

    @property
    def member_names(self) -> list[str]:
        return [f"member-{number}" for number in self.members]

    @property
    def has_jobs_and_calls(self) -> bool:
        return self.has("mosec-gateway", "--job-store")

    @property
    def has_app_settings(self) -> bool:
        return "conda" in self.names["manifest"]

    def has(self, command: str, flag: str = "--help") -> bool:
        return flag in self.names["commands"].get(command, {})

    def command(self, command: str) -> list[str]:
        """Returns the arguments that select a command of `mosectl` in the release."""
        return next(name for name in [command, *EARLIER.get(command, [])] if self.has(name)).split()[1:]

    def flag(self, command: str, flag: str) -> str:
        return next(name for name in [flag, *EARLIER.get(flag, [])] if self.has(command, name))

    def launch(self, *names: str, **options: Any) -> None:
        """Starts or restarts daemons, whose names begin with their roles."""
        for name in names:
            if name in self.daemons:
                self.stop(name)
            role, _, number = name.partition("-")
            if role == "node":
                self.start_node(name, **options)
            else:
                (self.start_member if role == "member" else self.start_gateway)(int(number), **options)

    def start_node(self, name: str, joins: bool = False, **options: Any) -> None:
        """Starts an agent. If `joins`, it gets its identity with a token."""
        settings = {"--listen": self.addresses[name], "--admin": self.admin_addresses[name]}
        settings["--control-plane"] = self.control_plane
        flags = ["--label=zone=a", "--gpu=Test:16GiB"]
        if joins:
            token = self.mosectl("token", "create", "--role=agent", f"--name={name}")
            flags += [self.flag("mosec-node-agent", "--join-token"), token]
        else:
            self.identity("agent", name)
        self.start_daemon("mosec-node-agent", name, settings, flags, **options)

    def start_daemon(
        self, program: str, name: str, settings: Mapping[str, object], flags: Sequence[object], **options: Any
    ) -> Process:
        settings = {**settings, "--identity": f"{name}-identity", "--data-dir": name}
        if name in self.admin_addresses:
            settings["--admin"] = self.admin_addresses[name]
        if name in self.member_names:
            settings["--cluster-id"] = CLUSTER_ID
            if (self.directory / "secrets.key").exists():
                settings["--secrets-key"] = "secrets.key"
        if self.has(program, "--job-store"):
            settings["--job-store"] = "jobs.db"
        # Settings are passed as variables, because a variable that a program ignores causes no error by itself.
        known = self.names["commands"][program]
        variables = {known[self.flag(program, flag)]["variable"]: value for flag, value in settings.items()}
        return self.spawn(name, program, *flags, env=variables | options.pop("env", {}), **options)

    def start_up(self) -> None:
        """Starts `mosectl up` with the data directory `up`."""
        host, port = self.addresses["up"].split(":")
        self.up(f"--address={host}", f"--port={port}", self.flag("mosectl up", "--data-dir"), "up")

    def write(self, path: str, text: str) -> str:
        """Writes a file of the sandbox, and returns `path`."""
        (self.directory / path).parent.mkdir(exist_ok=True)
        (self.directory / path).write_text(text)
        return path

    def refusal(self, *arguments: str) -> str:
        """Returns the error of a command that must fail."""
        return self.run_mosectl(*arguments, status=1).stderr

    def restore(self, backup: str, name: str = "member-1") -> None:
        """Creates the data directory of the only member from a backup."""
        flags = [f"--data-dir={name}", f"--cluster-id={CLUSTER_ID}", "--new-members"]
        for flag, value in [("--member-id", "1"), ("--attempt", "1"), ("--initial-members", f"1={self.control_plane}")]:
            flags += [self.flag("mosectl restore", flag), value]
        self.mosectl("restore", backup, *flags)

    def wait(self, description: str, condition: Callable[[], T | None]) -> T:
        """Same as `wait_until`, but commands, requests and assertions may fail until then."""
        return self.wait_until(condition, description, ignore=(AssertionError, OSError, HTTPException))

    def wait_for_members(self) -> Any:
        """Waits until all members are in sync and have a leader. Returns their status."""

        def status() -> Any:
            report = self.json("cluster", "status")
            # The first release calls this state `level`.
            in_sync = [member for member in report["members"] if member["state"] in ["in-sync", "level"]]
            assert report["leader"] and len(in_sync) == len(self.members), report
            return report

        return self.wait("members in sync", status)

    def wait_for_format(self, number: int) -> None:
        """Waits for a state format. A new cluster has format 1 for a second, which does not store builds of nodes."""

        def is_current() -> bool:
            (self.directory / "format.backup").unlink(missing_ok=True)
            self.mosectl("backup", "format.backup")
            return int(self.json("backup", "--check", "format.backup")["format"]) >= number

        self.wait(f"format {number} or later", is_current)

    def wait_for_node(self, name: str) -> None:
        def is_up() -> bool:
            nodes = [(node["name"], node["address"], node["health"]) for node in self.json("node", "list")]
            return (name, self.addresses[name], "up") in nodes

        self.wait(f"node {name}", is_up)
