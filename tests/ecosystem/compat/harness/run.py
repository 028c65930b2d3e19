"""Runs a script with MOSEC or with this project, and records what it observes."""

import contextlib
import os
import subprocess
import threading
import traceback
from collections.abc import Iterator
from typing import Any

from kit import Cluster

from .case import ABSENT, FAILED, Case, Observations, flatten
from .service import START_TIMEOUT, ClusterService, Service
from .sides import CLUSTER, SERVICES, Side
from .wire import Response

# On a busy machine, the default of three seconds is too short even for an import during a request.
REQUEST_TIMEOUT = ("--timeout", "15000")
# Starts need most of the processor time. More of them at once would only delay the requests of other cases.
_starts = threading.Semaphore(len(os.sched_getaffinity(0)))


class Run:
    """One run of a script. The script uses it to start services and programs, and to record observations."""

    def __init__(self, side: Side) -> None:
        self.side = side
        self.observations: Observations = {}
        self.spec_violations: list[str] = []

    def record(self, key: str, value: Any, spec: Any = ABSENT) -> None:
        """Records a value for the comparison.

        `spec`: the known behavior of MOSEC, which the reference must match. It prevents tests from passing because both
        sides fail in the same way. For a response, it may be a string with status and body, or a dictionary with some
        of the observed keys.
        """
        for name, part in flatten(key, value).items():
            if name in self.observations:
                raise AssertionError(f"{name!r} was recorded twice")
            self.observations[name] = part
        if spec is ABSENT or not self.side.is_reference:
            return
        if isinstance(value, Response) and isinstance(spec, str):
            self._check_spec(key, value.summary(), spec)
        else:
            for name, part in flatten(key, spec).items():
                self._check_spec(name, self.observations.get(name, ABSENT), part)

    def _check_spec(self, key: str, value: Any, spec: Any) -> None:
        if value != spec:
            self.spec_violations.append(f"{key}: the reference should return {spec!r}, but returned {value!r}")

    @contextlib.contextmanager
    def serve(
        self, file: str, *options: str, env: dict[str, str] | None = None, wait: bool = True
    ) -> Iterator[Service]:
        """Runs a service from the directory `services`. By default, waits until it is ready."""
        kind = ClusterService if self.side.name == CLUSTER else Service
        env = env or {}
        if "--timeout" not in options and "MOSEC_TIMEOUT" not in env:
            options = (*REQUEST_TIMEOUT, *options)
        with _sandbox(env) as sandbox:
            with _starts:
                service = kind(sandbox, self.side, file, options)
                if wait:
                    service.wait_until_ready()
            yield service
            service.daemon.kill(grace=5)

    def python(self, *arguments: str, env: dict[str, str] | None = None) -> "subprocess.CompletedProcess[str]":
        """Runs Python with these arguments and waits for it to exit."""
        with _starts, _sandbox(env or {}) as sandbox:
            return sandbox.run(self.side.python, *arguments, cwd=SERVICES, status=None, timeout=START_TIMEOUT)


def _sandbox(env: dict[str, str]) -> Cluster:
    sandbox = Cluster(env={"PYTHONDONTWRITEBYTECODE": 1, **env})
    sandbox.env["COMPAT_DIRECTORY"] = sandbox.directory
    return sandbox


def run_case(case: Case, side: Side) -> Run:
    """Runs the script of a case. If it raises an error, records the error as an observation."""
    run = Run(side)
    try:
        case.script(run)
    except Exception as error:
        run.observations[FAILED] = "".join(traceback.format_exception(error, limit=-3))
        if side.is_reference:
            run.spec_violations.append(run.observations[FAILED])
    return run
