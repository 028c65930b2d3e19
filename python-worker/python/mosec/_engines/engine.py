"""Settings of an engine: an HTTP server that serves a route instead of a worker class."""

import contextlib
import itertools
import re
import shlex
from typing import Any

from mosec import _native
from mosec.runtime import ATTEMPTS, Env, env_of_each, from_text, require, require_number, stage_name

_PLACEHOLDERS = ("{socket}", "{port}")
_AFFINITY = re.compile(r"prompt|(header|cookie):[\w!#$%&'*+.^`|~-]{1,256}", re.ASCII | re.IGNORECASE)
# Used for the names of stages.
_engine_numbers = itertools.count(1)
_DELIVERIES = ("retry", "at_most_once")


class _DefaultPath(str):
    """A path that the user has not chosen."""


DEFAULT_HEALTH: str = _DefaultPath("/health")


class Engine:
    """One stage with an engine. Several routes can share it."""

    def __init__(
        self,
        command: str,
        num: int,
        env: Env | None,
        timeout: float | str,
        max_concurrency: int,
        strip: str,
        health: str,
        start_timeout: float | str,
        affinity: str | None,
        name: str | None = None,
        needs: dict[str, int] | None = None,
        *,
        delivery: str | None = None,
        strict_health: bool | None = None,
        trust_forwarded: bool = False,
        redirect_root: bool = True,
    ) -> None:
        require(isinstance(command, str), f"command must be a string but you give {type(command)}")
        require(
            any(placeholder in command for placeholder in _PLACEHOLDERS),
            f"command must contain {{socket}} or {{port}}, which is where requests are sent: {command!r}",
        )
        require_number("engine number", num, 1)
        require_number("max_concurrency", max_concurrency, 1)
        self.env = env_of_each(env, num)
        self.timeout = from_text("timeout", timeout, _native.parse_time)
        self.start_timeout = from_text("start_timeout", start_timeout, _native.parse_time)
        for setting, seconds in (("timeout", self.timeout), ("start_timeout", self.start_timeout)):
            is_valid = isinstance(seconds, int | float) and seconds > 0
            require(is_valid, f"{setting} must be a number of seconds above 0 but you give {seconds!r}")
        require(isinstance(strip, str), f"strip must be a string but you give {type(strip)}")
        is_path = isinstance(health, str) and health.startswith("/")
        require(is_path, f"health must be a path that starts with '/' but you give {health!r}")
        require(
            affinity is None or (isinstance(affinity, str) and bool(_AFFINITY.fullmatch(affinity))),
            f"affinity must be 'prompt', 'header:NAME' or 'cookie:NAME' but you give {affinity!r}",
        )
        if isinstance(delivery, str):
            with contextlib.suppress(ValueError):
                delivery = _native.parse_choice(delivery, _DELIVERIES)
        is_known = delivery is None or delivery in _DELIVERIES
        require(is_known, f"delivery must be 'retry' or 'at_most_once' but you give {delivery!r}")
        if strict_health is None:
            strict_health = health is not DEFAULT_HEALTH
        switches = {"strict_health": strict_health, "trust_forwarded": trust_forwarded, "redirect_root": redirect_root}
        for setting, value in switches.items():
            require(isinstance(value, bool), f"{setting} must be True or False but you give {value!r}")
        self.delivery = delivery or "retry"
        self.rules = {
            "strict_health": strict_health,
            "safe_retries": delivery is None,
            "check_forwarded": not trust_forwarded,
            "redirect_root": redirect_root,
        }
        self.command = command
        self.affinity = affinity
        self.num = num
        self.needs = needs or {}
        self.max_concurrency = max_concurrency
        self.strip = strip
        self.health = str(health)
        try:
            program = shlex.split(command)[0].rpartition("/")[2]
        except ValueError as error:
            raise ValueError(f"command cannot be split into arguments: {error}: {command!r}") from None
        self.name = stage_name(name, f"{program}_{next(_engine_numbers)}")

    def spec(self) -> dict[str, Any]:
        """Returns the stage as a `StageSpec` of crates/types/src/spec/stage.rs."""
        return {
            "name": self.name,
            "engine": {
                "command": self.command,
                "health": self.health,
                "start_timeout": round(self.start_timeout * 1000),
                "affinity": self.affinity,
                "rules": self.rules,
            },
            "delivery": self.delivery,
            "replicas": self.num,
            "max_batch_size": 1,
            "max_concurrency": self.max_concurrency,
            "max_wait": 0,
            "timeout": max(1, round(self.timeout * 1000)),
            "env": self.env or [],
            "needs": self.needs,
            "attempts": ATTEMPTS,
            "mime": "application/octet-stream",
        }
