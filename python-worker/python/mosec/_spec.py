"""The configuration that a worker gets from its node agent.

`WorkerSpec` in node-agent/src/supervisor explains the keys. An agent of an earlier release omits those that it does not
know, so read a new key with `get`.
"""

from typing import Any, TypedDict

#: The keys of `StageSpec` in crates/types/src/spec/stage.rs that a worker reads.
StageSpec = TypedDict(
    "StageSpec",
    {
        "name": str,
        "module": str,
        "class": str,
        "args": str,
        "engine": dict[str, Any],
        "max_batch_size": int,
        "max_concurrency": int,
        "timeout": int,
        "env": list[dict[str, str]],
        "secrets": dict[str, Any],
        "delivery": str,
        "attempts": int,
        "preload": bool,
        "private_directory": bool,
    },
    total=False,
)


class ContainerSpec(TypedDict):
    """`Launch` in crates/provision/src/containers/launch.rs."""

    options: list[str]
    name: str
    image: str
    port: int
    env_file: str


class RankSpec(TypedDict):
    """`Membership` in node-agent/src/supervisor/rank.rs."""

    number: int
    leader: str
    leader_port: int


class WorkerSpec(TypedDict, total=False):
    source: dict[str, Any]
    stage: StageSpec
    is_first_stage: bool
    gets_all_requests: bool
    is_called: bool
    replica: int
    umask: int | None
    forward_grace: int
    threads: int | None
    reports_warm_up: bool
    has_jobs: bool
    max_request_bytes: int
    paths: list[str]
    reports_loop_time: bool
    reports_exceptions: bool
    reports_warnings: bool
    open_limits: dict[str, int] | None
    several_gpus: bool
    calls: dict[str, Any]
    container: ContainerSpec
    rank: RankSpec
