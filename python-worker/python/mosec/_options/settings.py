"""Passes the settings of a script to the reader of manifests, which checks and converts them (ADR 62).

The types only serve editors. A test compares them with the tables in crates/manifest/src.
"""

import dataclasses
import json
import os
import re
from collections.abc import Collection, Mapping, Sequence
from typing import Any, Literal, NotRequired, TypedDict

from mosec import _native

Delivery = Literal["retry", "at_most_once"]
Labels = Mapping[str, str | int | bool]


class Spread(TypedDict):
    by: str
    max: NotRequired[int]


class Header(TypedDict):
    name: str
    value: str


class Canary(TypedDict, total=False):
    replicas: int | Literal["all"]
    weight: str
    header: Header
    auto_promote: bool


class Thresholds(TypedDict, total=False):
    max_error_rate: str
    max_p99: str
    min_requests: int


class Rollout(TypedDict, total=False):
    max_parallel: int | Literal["all"]
    min_healthy_time: str
    progress_deadline: str
    canary: Canary
    thresholds: Thresholds
    in_place: bool


class Jobs(TypedDict, total=False):
    keep: str
    parallel: int


# Stands in for the class of a stage. It can be located only when the service starts.
ANY_WORKER = "module:Class"
# Arguments of stages that Python converts, because they have objects, rounding or units that manifests lack.
_CONVERTED = {"num", "env", "model_files", "gpus", "gpu_memory", "cpus", "memory", "max_memory"}
_CONVERTED |= {"timeout", "start_timeout"}


def read_pipeline(settings: Mapping[str, Any]) -> dict[str, Any]:
    """Returns a `PipelineSpec` with these settings. Like the next functions, raises `AssertionError` for a mistake."""
    # An engine suits each version of Python. `mosectl` checks the real stages.
    kind = {"engine": "any {port}"} if "conda" in settings else {"worker": ANY_WORKER}
    return _read(settings, [{"name": "any", **kind}])


def read_stage(kind: Any, stage: Any, without: Collection[str], **replaced: Any) -> dict[str, Any]:
    """Returns a `StageSpec` with the fields that `stage` has from the dataclass `kind`."""
    names = {field.name for field in dataclasses.fields(kind)} - {*_CONVERTED, "anti_affinity", *without}
    common = {"replicas": int(stage.num), "max_requests": int(stage.max_requests) or None}
    spec: dict[str, Any] = _read({}, [{name: getattr(stage, name) for name in names} | common | replaced])["stages"][0]
    return spec


def read_anti_affinity(stages: Sequence[Any]) -> list[list[int]]:
    """Returns the indexes of the stages that each one avoids."""
    entries = [{"name": each.name, "worker": ANY_WORKER, "anti_affinity": each.anti_affinity} for each in stages]
    return [spec.get("anti_affinity", []) for spec in _read({}, entries)["stages"]]


def read_jobs(path: str, jobs: bool | Jobs) -> dict[str, Any] | None:
    """Returns the `JobSpec` of the route with this path, or `None` if it has no jobs."""
    if jobs is False:
        return None
    try:
        route: dict[str, Any] = _read({}, [{"name": "any", "worker": ANY_WORKER}], jobs=jobs)["routes"][0]
    except AssertionError as error:
        raise AssertionError(str(error).replace("routes[0].", f"route {path}: ")) from None
    return route.get("jobs")


def _read(settings: Mapping[str, Any], stages: Sequence[Mapping[str, Any]], **of_route: Any) -> dict[str, Any]:
    # The real routes are checked when the service starts. This one suits each setting of a stage.
    route = {"path": "/v1", "stages": stages[0]["name"], "models": "any", **_to_json(of_route)}
    manifest = {"pipeline": "local", **_to_json(settings), "stages": list(map(_to_json, stages)), "routes": [route]}
    try:
        spec: dict[str, Any] = json.loads(_native.read_settings(json.dumps(manifest)))
    except ValueError as error:
        text = re.sub(r"(?m)^stages\[(\d+)\]\.", lambda match: f"stage {stages[int(match[1])]['name']}: ", str(error))
        raise AssertionError(text) from None
    return spec


def _to_json(settings: Mapping[str, Any]) -> dict[str, Any]:
    """Returns the settings that are not `None`, as JSON values."""
    converted = {}
    for name, value in settings.items():
        if value is not None:
            try:
                text = json.dumps(value, allow_nan=False, ensure_ascii=False, default=_to_plain)
                converted[name] = json.loads(text.encode())
            except (TypeError, ValueError):
                expected = "texts, numbers, lists or dictionaries as in a manifest"
                raise AssertionError(f"{name}: expected {expected}, found {value!r:.80}") from None
    return converted


def _to_plain(value: Any) -> Any:
    return dict(value) if isinstance(value, Mapping) else os.fsdecode(value)
