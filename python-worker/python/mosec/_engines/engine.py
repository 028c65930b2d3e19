"""Settings of an engine: an HTTP server that serves a route instead of a worker class."""

import contextlib
import itertools
import re
import shlex
from dataclasses import dataclass
from typing import Any

from mosec import _native, _old_names
from mosec._options import stage as checks
from mosec._options.model_files import ModelFiles, to_repos
from mosec._options.stage import ATTEMPTS, Env, require, require_number

_PLACEHOLDERS = ("{socket}", "{port}")
_AFFINITY = re.compile(r"prompt|(header|cookie):[\w!#$%&'*+.^`|~-]{1,256}", re.ASCII | re.IGNORECASE)
# Used for the names of stages.
_engine_numbers = itertools.count(1)
_DELIVERIES = ("retry", "at_most_once")
# A specification has them only if they are true, because `mosectl` of earlier releases rejects them.
_OPTIONAL_FLAGS = ("include_usage", "sticky_responses")


class _DefaultPath(str):
    """A path that the user has not chosen."""


DEFAULT_HEALTH: str = _DefaultPath("/health")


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

    def __post_init__(self) -> None:
        command, health, affinity = self.command, self.health, self.affinity
        self.model_files = to_repos(self.model_files)
        self.needs = checks.resources(self.gpus, self.gpu_memory, self.cpus, self.memory)
        require(isinstance(command, str), f"command must be a string but you give {type(command)}")
        require(
            any(placeholder in command for placeholder in _PLACEHOLDERS),
            f"command must contain {{socket}} or {{port}}, which is where requests are sent: {command!r}",
        )
        require_number("engine number", self.num, 1)
        require_number("max_concurrency", self.max_concurrency, 1)
        self.env = checks.env_for_gpus(checks.env_of_each(self.env, self.num), self.num, self.gpus)
        self.timeout = checks.seconds("timeout", self.timeout)
        self.start_timeout = checks.seconds("start_timeout", self.start_timeout)
        require(isinstance(self.strip, str), f"strip must be a string but you give {type(self.strip)}")
        is_path = isinstance(health, str) and health.startswith("/")
        require(is_path, f"health must be a path that starts with '/' but you give {health!r}")
        require(
            affinity is None or (isinstance(affinity, str) and bool(_AFFINITY.fullmatch(affinity))),
            f"affinity must be 'prompt', 'header:NAME' or 'cookie:NAME' but you give {affinity!r}",
        )
        if isinstance(self.delivery, str):
            with contextlib.suppress(ValueError):
                self.delivery = _native.parse_choice(self.delivery, _DELIVERIES)
        is_known = self.delivery is None or self.delivery in _DELIVERIES
        require(is_known, f"delivery must be 'retry' or 'at_most_once' but you give {self.delivery!r}")
        if self.strict_health is None:
            self.strict_health = health is not DEFAULT_HEALTH
        for setting in ("strict_health", "trust_forwarded", "redirect_root", *_OPTIONAL_FLAGS):
            value = getattr(self, setting)
            require(isinstance(value, bool), f"{setting} must be True or False but you give {value!r}")
        try:
            program = shlex.split(command)[0].rpartition("/")[2]
        except ValueError as error:
            raise ValueError(f"command cannot be split into arguments: {error}: {command!r}") from None
        self.name = checks.stage_name(self.name, f"{program}_{next(_engine_numbers)}")

    def spec(self) -> dict[str, Any]:
        """Returns the stage as a `StageSpec` of crates/types/src/spec/stage.rs."""
        return {
            "name": self.name,
            "engine": {
                "command": self.command,
                "health": str(self.health),
                "start_timeout": round(float(self.start_timeout) * 1000),
                "affinity": self.affinity,
                **{flag: True for flag in _OPTIONAL_FLAGS if getattr(self, flag)},
                "rules": {
                    "strict_health": self.strict_health,
                    "safe_retries": self.delivery is None,
                    "check_forwarded": not self.trust_forwarded,
                    "redirect_root": self.redirect_root,
                },
            },
            "delivery": self.delivery or "retry",
            "replicas": self.num,
            "max_batch_size": 1,
            "max_concurrency": self.max_concurrency,
            "max_wait": 0,
            "timeout": max(1, round(float(self.timeout) * 1000)),
            **checks.env_spec(self.env),
            # `mosectl` of earlier releases rejects this key.
            **({"model_files": self.model_files} if self.model_files else {}),
            "needs": self.needs,
            "attempts": ATTEMPTS,
            "mime": "application/octet-stream",
        }


_old_names.add_to(__name__)
