"""The arguments of `Server()`, and how they combine with the command line."""

import dataclasses
import os
from collections.abc import Mapping, Sequence
from typing import Any

from mosec._options import settings
from mosec._options.stage import Default, memory_size, require_number
from mosec.args import Options

# Settings that `mosectl` applies, unless its flags replace them.
_OF_DEPLOY = ("pipeline", "source", "python", "keys")
# Settings that the flags and variables of the script replace, with their fields in `Options`.
_OF_SCRIPT = {"timeout": "timeout", "capacity": "capacity", "max_request_size": "max_request_bytes"}


class PipelineSettings:
    def __init__(self, arguments: Mapping[str, Any]) -> None:
        self._given = {name: value for name, value in arguments.items() if value is not None}
        self._requirements = _checked_requirements(self._given.pop("requirements", []))
        # The reader would apply the size limit of clusters, which a standalone server does not have.
        self._spec = settings.read_pipeline(self._given | {"max_request_size": None}) if self._given else {}
        if "max_request_size" in self._given:
            size = self._spec["max_request_bytes"] = memory_size("max_request_size", self._given["max_request_size"])
            require_number("max_request_size", size, 1)
        self.requires_keys = self._spec.get("keys") == "required"

    def complete(self, options: Options) -> Options:
        """Fills in the options that neither a flag nor a variable has set."""
        changes = {}
        for name, field in _OF_SCRIPT.items():
            if name in self._given and isinstance(getattr(options, field), Default):
                changes[field] = self._spec[field]
        return dataclasses.replace(options, **changes, has_timeout=options.has_timeout or "timeout" in changes)

    def spec(self) -> dict[str, Any]:
        """Returns the fields of a `PipelineSpec` for which no flag exists."""
        names = self._given.keys() - {*_OF_DEPLOY, *_OF_SCRIPT}
        return {name: value for name, value in self._spec.items() if name in names}

    def add_for_deployment(self, spec: dict[str, Any]) -> None:
        """Adds the settings that only `mosectl` needs. `mosec.inspect` resolves their paths."""
        if self.requires_keys:
            spec["keys"] = "required"
        if self._requirements:
            spec["source"]["requirements"] = self._requirements
        if conda := self._spec.get("source", {}).get("conda"):
            spec["source"]["conda"] = list(conda)
        values = self._given | {"keys": spec["keys"]}
        if defaults := {name: os.fsdecode(values[name]) for name in _OF_DEPLOY if name in self._given}:
            spec["source"]["flag_defaults"] = defaults


def _checked_requirements(requirements: Any) -> str | list[str]:
    """Returns the path of a requirements file, or its lines."""
    if isinstance(requirements, str | os.PathLike):
        return os.fsdecode(requirements)
    if not isinstance(requirements, Sequence) or not all(isinstance(line, str) for line in requirements):
        raise TypeError(f'expected a file or a list such as ["numpy>=2"] as requirements, found {requirements!r}')
    return list(requirements)
