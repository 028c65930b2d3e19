"""Settings of an engine: an HTTP server that serves a route instead of a worker class."""

import contextlib
import itertools
import re
import shlex
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

from mosec import _native, _old_names
from mosec._hints import arguments
from mosec._options import settings
from mosec._options import stage as checks
from mosec._options.model_files import ModelFiles, to_repos
from mosec._options.settings import Labels, Spread
from mosec._options.stage import Env, require, require_number

_PLACEHOLDERS = ("{socket}", "{port}")
_AFFINITY = re.compile(r"prefix|prompt|(header|cookie):[\w!#$%&'*+.^`|~-]{1,256}", re.ASCII | re.IGNORECASE)
_DELIVERIES = ("retry", "at_most_once")
# Used for the names of stages.
_engine_numbers = itertools.count(1)


class _DefaultPath(str):
    """A path that the user has not chosen."""


DEFAULT_HEALTH: str = _DefaultPath("/health")
#: Unlike 256, it is not enough for `max_replicas`, which needs the real capacity of the engine.
DEFAULT_CONCURRENCY = checks.Default(256)


@dataclass(eq=False, repr=False)
class Engine:
    """One stage with an engine. Several routes can share it. `Server.append_engine` describes the settings."""

    command: str
    num: int
    env: Env | None
    timeout: float | str
    max_concurrency: int
    strip: str
    health: str
    start_timeout: float | str
    affinity: str | None
    name: str | None
    gpus: float | str
    gpu_memory: int | str
    cpus: float | str
    memory: int | str
    delivery: str | None
    strict_health: bool | None
    trust_forwarded: bool
    redirect_root: bool
    model_files: ModelFiles | None
    include_usage: bool
    sticky_responses: bool
    sessions: str | None
    host_header: str | None
    replicas: int | None
    max_replicas: int | None
    target_load: str | None
    node_selector: Labels | None
    spread: Spread | Sequence[Spread] | None
    anti_affinity: str | Sequence[str] | None
    attempts: int | None
    max_requests: int
    max_memory: int | str
    private_directory: bool | None
    health_contains: str | Sequence[str] | None
    busy_status: int | None
    image: str | None
    port: int | None
    image_secret: str | None
    fair_keys: bool | None
    nodes: int | None
    other_nodes: str | None
    queue_timeout: str | None

    def __post_init__(self) -> None:
        # Programs may compare the texts of these errors. New settings need no check here (ADR 62).
        command, health, affinity = self.command, self.health, self.affinity
        self.num = checks.replica_count(self.num, self.replicas, "engine number")
        self.max_memory = checks.memory_size("max_memory", self.max_memory)
        arguments.warn_about_units(memory=self.memory, gpu_memory=self.gpu_memory, max_memory=self.max_memory)
        self.model_files = to_repos(self.model_files)
        self.needs = checks.resources(self.gpus, self.gpu_memory, self.cpus, self.memory)
        require(isinstance(command, str), f"command must be a string but you give {type(command)}")
        require(
            self.image is not None or any(placeholder in command for placeholder in _PLACEHOLDERS),
            f"command must contain {{socket}} or {{port}}, which is where requests are sent: {command!r}",
        )
        require_number("max_concurrency", self.max_concurrency, 1)
        require_number("max_requests", self.max_requests, 0)
        self.env = checks.env_for_gpus(checks.env_of_each(self.env, self.num), self.num, self.gpus)
        self.timeout = checks.seconds("timeout", self.timeout)
        self.start_timeout = checks.seconds("start_timeout", self.start_timeout)
        require(isinstance(self.strip, str), f"strip must be a string but you give {type(self.strip)}")
        is_path = isinstance(health, str) and health.startswith("/")
        require(is_path, f"health must be a path that starts with '/' but you give {health!r}")
        require(
            affinity is None or (isinstance(affinity, str) and bool(_AFFINITY.fullmatch(affinity))),
            f"affinity must be 'prefix', 'prompt', 'header:NAME' or 'cookie:NAME' but you give {affinity!r}",
        )
        if isinstance(self.delivery, str):
            with contextlib.suppress(ValueError):
                self.delivery = _native.parse_choice(self.delivery, _DELIVERIES)
        is_known = self.delivery is None or self.delivery in _DELIVERIES
        require(is_known, f"delivery must be 'retry' or 'at_most_once' but you give {self.delivery!r}")
        if self.strict_health is None:
            self.strict_health = health is not DEFAULT_HEALTH
        for setting in ("strict_health", "trust_forwarded", "redirect_root", "include_usage", "sticky_responses"):
            value = getattr(self, setting)
            require(isinstance(value, bool), f"{setting} must be True or False but you give {value!r}")
        try:
            words = shlex.split(command)
        except ValueError as error:
            raise ValueError(f"command cannot be split into arguments: {error}: {command!r}") from None
        path = words[0] if self.image is None else re.sub(r"@.*|:[^/]*$", "", str(self.image))
        program = path.rpartition("/")[2]
        self.name = checks.stage_name(self.name, f"{program}_{next(_engine_numbers)}")
        self.spec()  # reports mistakes at the line that creates the stage

    def spec(self) -> dict[str, Any]:
        """Returns the stage as a `StageSpec` of crates/types/src/spec/stage.rs."""
        spec = settings.read_stage(
            Engine,
            self,
            without=("command", "strip"),
            engine=self.command or None,
            # Settings such as `max_replicas` require this key. Its value is checked when the service starts.
            max_concurrency=None if self.max_concurrency is DEFAULT_CONCURRENCY else 1,
        )
        spec["engine"]["start_timeout"] = round(float(self.start_timeout) * 1000)
        variables = checks.env_spec(self.env)
        if self.image_secret is not None:
            variables["secrets"] = variables.get("secrets", {}) | spec["secrets"]
        return spec | {
            "timeout": max(1, round(float(self.timeout) * 1000)),
            **variables,
            # `mosectl` of earlier releases rejects this key.
            **({"model_files": self.model_files} if self.model_files else {}),
            "needs": self.needs,
            "max_concurrency": self.max_concurrency,
            "max_memory": self.max_memory or None,
        }


_old_names.add_to(__name__)
