"""Checks and converts the arguments that workers and engines have in common."""

import dataclasses
import math
from collections.abc import Callable, Mapping, Sequence
from typing import Any

from mosec import _native
from mosec._options.secret import Secret

# Same as in crates/types/src/resources.rs.
_WHOLE_GPU = 100
_WHOLE_CPU = 1000
_MAX_GPUS = 32
# Same as in `StageSpec::validate` of crates/types/src/spec/stage.rs.
_MAX_NAME_BYTES = 200
_SCALE_TO_ZERO = 'write 1, and `Server(idle_timeout="10m")` to stop all processes on a cluster while they are unused'

#: Environment variables of a stage: one dictionary for all processes, or one for each.
Env = Mapping[str, str | Secret] | Sequence[Mapping[str, str | Secret]]
_Variables = dict[str, str | Secret]


class Default(int):
    """A default value that differs by its identity from the same number as an argument."""


#: Default of `gpus`. Like 0, it reserves no GPU. Unlike 0, it does not hide the GPUs.
GPUS_NOT_SET = Default(0)
#: Default of a worker's `max_concurrency`. Unlike 1, it lets a stage with `calls` handle several requests.
CONCURRENCY_NOT_SET = Default(1)
#: Default of `num`. Unlike 1, it does not contradict `replicas`.
NUM_NOT_SET = Default(1)


def select(settings: Any, arguments: Mapping[str, Any]) -> dict[str, Any]:
    """Returns the argument for each field of a dataclass. Raises `KeyError` with the name of a missing one."""
    return {field.name: arguments[field.name] for field in dataclasses.fields(settings)}


def from_text(name: str, value: Any, parse: Callable[[str], float]) -> Any:
    """Converts an argument that is a text such as "30s". Returns other values unchanged."""
    try:
        return parse(value) if isinstance(value, str) else value
    except ValueError as error:
        raise AssertionError(f"{name} must be a number or a valid text: {error}, found {value!r}") from None


def replica_count(num: int, replicas: int | None, label: str) -> int:
    """Returns the number of processes, which has two names. `label`: the name of `num` in errors."""
    name, count = (label, num) if replicas is None else ("replicas", replicas)
    require(count != 0 or not isinstance(count, int), f"{name} must be no less than 1", _SCALE_TO_ZERO)
    require_number(name, count, 1)
    require(num is NUM_NOT_SET or num == count, f"num={num!r} and replicas={replicas} are one setting: remove one")
    return count


def seconds(name: str, value: float | str) -> float:
    """Converts and checks a time that must be above zero."""
    time: float = from_text(name, value, _native.parse_time)
    is_valid = isinstance(time, int | float) and 0 < time < math.inf
    require(is_valid, f"{name} must be a number of seconds above 0 but you give {time!r}")
    return time


def memory_size(name: str, value: int | str) -> int:
    """Converts and checks an amount of memory."""
    size: int = from_text(name, value, _native.parse_size)
    require_number(name, size, 0, f'{name} is a number of bytes, or a text with a unit such as "2GiB"')
    return size


def stage_name(name: str | None, default: str) -> str:
    """Returns the name of a stage, after checking it."""
    if name is None:
        return default
    require(
        isinstance(name, str) and name.isprintable() and 0 < len(name.encode()) <= _MAX_NAME_BYTES,
        f"name must be a printable string of 1 to {_MAX_NAME_BYTES} bytes but you give {name!r}",
    )
    return name


def resources(gpus: float | str, gpu_memory: int | str, cpus: float | str, memory: int | str) -> dict[str, int]:
    """Returns the needs of one process as `ResourceRequirements` of crates/types/src/resources.rs."""
    needs = {"gpus": _parts("gpus", gpus, _WHOLE_GPU), "cpus": _parts("cpus", cpus, _WHOLE_CPU)}
    for name, size in (("gpu_memory", gpu_memory), ("memory", memory)):
        needs[name] = memory_size(name, size)
    whole, fraction = divmod(needs["gpus"], _WHOLE_GPU)
    require(
        not (whole and fraction) and whole <= _MAX_GPUS,
        f"gpus must be a fraction of one GPU, such as 0.25, or 1 to {_MAX_GPUS} whole GPUs but you give {gpus!r}",
    )
    require(needs["gpus"] > 0 or needs["gpu_memory"] == 0, "gpu_memory needs `gpus`: set the GPUs of each process")
    return needs


def env_for_gpus(env: list[_Variables] | None, num: int, gpus: float | str) -> list[_Variables] | None:
    """Returns the variables of `num` processes. They hide all GPUs if the user has set `gpus` to 0."""
    if gpus is GPUS_NOT_SET or _parts("gpus", gpus, _WHOLE_GPU) > 0:
        return env
    return [{"CUDA_VISIBLE_DEVICES": "", **variables} for variables in env or [{}] * num]


def _parts(name: str, value: float | str, whole: int) -> int:
    """Converts an amount to multiples of `1 / whole`. Rounds down, so that three processes with 1 / 3 fit into 1."""
    if isinstance(value, str):
        return int(from_text(name, value, lambda text: _native.parse_parts(text, whole)))
    require(
        isinstance(value, int | float) and (value == 0 or 1 <= value * whole < 2**32),
        f"{name} must be 0 or a number from {1 / whole} to {2**32 // whole} but you give {value!r}",
    )
    return math.floor(round(value * whole, 6))


def require(condition: bool, message: str, advice: str | None = None) -> None:
    """Same as `assert`, but also works with `python -O`. Users of MOSEC may compare the text, so `advice` is a note."""
    if not condition:
        error = AssertionError(message)
        if advice:
            error.add_note(f"help: {advice}")
        raise error


def require_number(name: str, value: Any, minimum: int, advice: str | None = None) -> None:
    require(isinstance(value, int), f"{name} must be integer but you give {type(value)}", advice)
    require(value >= minimum, f"{name} must be no less than {minimum}")


def env_of_each(env: Any, num: int) -> list[_Variables] | None:
    """Returns the environment variables of each of `num` processes, after checking them."""
    if env is None:
        return None
    if isinstance(env, Mapping):
        for name, value in env.items():
            is_text = isinstance(name, str) and isinstance(value, str | Secret)
            require(is_text, f"env must contain only strings but you give {type(value)} for {name!r}")
        return [dict(env) for _ in range(num)]
    message = "env must be a list of string dictionary"
    require(isinstance(env, Sequence) and not isinstance(env, str | bytes), message)
    require(len(env) == num, "len(env) must equal to num")
    for variables in env:
        require(isinstance(variables, dict), message)
        require(all(isinstance(name, str) for name in variables), message)
        require(all(isinstance(value, str | Secret) for value in variables.values()), message)
        require(_secrets_in(variables) == _secrets_in(env[0]), "each dictionary in env must have the same secrets")
    return list(env)


def env_spec(env: Any) -> dict[str, Any]:
    """Returns `env` and `secrets` of a `StageSpec`, for a result of `env_of_each`."""
    plain = [{name: value for name, value in each.items() if not isinstance(value, Secret)} for each in env or []]
    secrets = _secrets_in(env[0]) if env else {}
    # `mosectl` of earlier releases rejects the key, so it is left out unless it is needed.
    return {"env": plain} | ({"secrets": secrets} if secrets else {})


def _secrets_in(variables: _Variables) -> dict[str, dict[str, Any]]:
    return {name: dataclasses.asdict(value) for name, value in variables.items() if isinstance(value, Secret)}
