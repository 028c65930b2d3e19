"""Finds the stages that other stages call, and adds the calls to the specification."""

import graphlib
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

from mosec._engines.engine import Engine
from mosec.log import internal_logger
from mosec.runtime import Runtime
from mosec.worker import is_default

Stage = Runtime | Engine


def with_callees(stages: Iterable[Stage]) -> list[Stage]:
    """Returns the stages without duplicates, followed by all that they call directly or indirectly."""
    found = list(dict.fromkeys(stages))
    known = set(found)
    for stage in found:  # the list grows
        for callee in _calls(stage).values():
            if callee not in known:
                known.add(callee)
                found.append(callee)
    return found


def check_route(path: str, stages: Sequence[Runtime]) -> None:
    """Explains a forgotten `route=None`. `validate` in crates/types/src/spec rejects all other cycles later."""
    *earlier, last = stages
    if called := [stage.name for stage in with_callees([last]) if stage in earlier]:
        raise ValueError(
            f"{last.name!r} calls {called[0]!r} and also follows it in the route {path!r}, so they could block each "
            f"other: give {called[0]!r} `route=None` or a route of its own, and call it for each use"
        )


def add_to_specs(stages: Sequence[Stage], specs: Sequence[dict[str, Any]]) -> None:
    """Sets `calls` of each caller. If it has no timeout of its own, adds those of its callees to the default."""
    indexes = {stage: index for index, stage in enumerate(stages)}
    for stage in graphlib.TopologicalSorter({stage: _calls(stage).values() for stage in stages}).static_order():
        if calls := _calls(stage):
            for callee in calls.values():
                _warn_about_codecs(stage, callee)
            spec = specs[indexes[stage]]
            spec["calls"] = {name: indexes[callee] for name, callee in calls.items()}
            if not stage.timeout:
                spec["timeout"] += sum(specs[indexes[callee]]["timeout"] for callee in set(calls.values()))


def _warn_about_codecs(caller: Stage, callee: Stage) -> None:
    if isinstance(caller, Runtime) and isinstance(callee, Runtime) and _has_codec(caller) != _has_codec(callee):
        internal_logger().warning(
            "%s calls %s, but only one of them has its own `serialize_ipc` and `deserialize_ipc`: use the same in both",
            caller.name,
            callee.name,
        )


def _has_codec(stage: Runtime) -> bool:
    return not (is_default(stage.worker.serialize_ipc) or is_default(stage.worker.deserialize_ipc))


def _calls(stage: Stage) -> Mapping[str, Stage]:
    return (stage.calls or {}) if isinstance(stage, Runtime) else {}
