"""Runs the steps of CI, and reports the result and the times of each one."""

import contextlib
import os
import re
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

# The exit code of a step that lacks something on this machine, as in Automake.
CANNOT_RUN = 77
# About twice what the longest step needs. A step that hangs must leave time for the others and for the report.
TIME_LIMIT = "40m"
TIMED_OUT = 124
REPEATED_LINES = 40
# Lines in which pytest, nextest, compilers and make report a failure. A panic has its message in the next lines.
FAILURE = re.compile(
    r"^(?:FAILED |ERROR |E  |error| +(?:FAIL|TIMEOUT|SIG\w+) \[|make.*\*\*\*|.* panicked at .*\n).*", re.M
)


@dataclass(frozen=True)
class Step:
    name: str
    command: str
    # Steps that must have ended first, with any result.
    after: tuple[str, ...] = ()
    # The share of the machine that the step reserves, in percent.
    share: int = 0


@dataclass(frozen=True)
class Result:
    name: str
    verdict: str
    start: float
    wall: float
    cpu: float

    @property
    def has_failed(self) -> bool:
        return self.verdict.startswith("FAILED")


def next_step(waiting: Sequence[Step], running: Sequence[Step]) -> Step | None:
    """Returns the first waiting step that may start now."""
    unfinished = {step.name for step in (*waiting, *running)}
    free = 100 - sum(step.share for step in running)
    return next((step for step in waiting if step.share <= free and unfinished.isdisjoint(step.after)), None)


def verdict(name: str, code: int, allowed_skips: Path) -> str:
    if code == CANNOT_RUN:
        is_allowed = any(line.startswith(f".ci/run {name}  ") for line in allowed_skips.read_text().splitlines())
        return "skipped" if is_allowed else f"FAILED: cannot run, and is not listed in {allowed_skips}"
    return {0: "passed", TIMED_OUT: "FAILED: stopped at its time limit"}.get(code, f"FAILED: exit code {code}")


def run(steps: Sequence[Step], logs: Path | None, allowed_skips: Path) -> int:
    """Runs all steps, and returns the exit code. With `logs`, the output of a step is printed when it has ended."""
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    began, busy = time.monotonic(), _busy_seconds()
    waiting = list(steps)
    running: dict[int, tuple[Step, subprocess.Popen[bytes], float]] = {}
    results = []
    free = [shutil.disk_usage(".").free]
    try:
        while waiting or running:
            while step := next_step(waiting, [step for step, _, _ in running.values()]):
                waiting.remove(step)
                process = _start(step, logs)
                running[process.pid] = (step, process, time.monotonic())
            pid, status, usage = os.wait4(-1, 0)
            free.append(shutil.disk_usage(".").free)
            step, process, start = running.pop(pid)
            process.returncode = os.waitstatus_to_exitcode(status)
            outcome = verdict(step.name, process.returncode, allowed_skips)
            cpu = usage.ru_utime + usage.ru_stime
            results.append(Result(step.name, outcome, start - began, time.monotonic() - start, cpu))
            print(f"==== {step.name} {outcome}", flush=True)
            if logs:
                sys.stdout.buffer.write((logs / f"{step.name}.log").read_bytes())
    except KeyboardInterrupt:
        for _, process, _ in running.values():
            process.send_signal(signal.SIGINT)
        for step, process, start in running.values():
            process.wait()
            results.append(Result(step.name, "FAILED: interrupted", start - began, time.monotonic() - start, 0))
    has_failed = bool(waiting) or any(result.has_failed for result in results)
    total = Result("machine", "FAILED" if has_failed else "passed", 0, time.monotonic() - began, _busy_seconds() - busy)
    for result in results:
        if logs and result.has_failed:
            _repeat_failures(logs / f"{result.name}.log")
    _print_table([*sorted(results, key=lambda result: result.start), total])
    # A full disk fails tests with errors that do not name it.
    print(
        f"Free disk space: {free[0] / 1e9:.0f} GB at the start, and at least {min(free) / 1e9:.0f} GB after each step"
    )
    return int(has_failed)


def _start(step: Step, logs: Path | None) -> subprocess.Popen[bytes]:
    print(f"==== {step.name} starts: {step.command}", flush=True)
    # `timeout` passes signals to all processes of the step.
    command = ["timeout", "--signal=INT", "--kill-after=1m", TIME_LIMIT, "bash", "-c", step.command]
    with (logs / f"{step.name}.log").open("wb") if logs else contextlib.nullcontext() as log:
        # Linux divides the CPU time equally among sessions, so a step gets no more of it by starting more processes.
        return subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=log, stderr=log, start_new_session=True)


def _busy_seconds() -> float:
    """Returns the CPU time of the machine. Unlike that of a step, it includes containers and orphaned processes."""
    user, nice, system, _idle, _disk, irq, softirq = map(int, Path("/proc/stat").read_text().split()[1:8])
    return (user + nice + system + irq + softirq) / os.sysconf("SC_CLK_TCK")


def _repeat_failures(log: Path) -> None:
    """Prints the failures of a step again, because a long output is often cut to its end."""
    print(f"\n==== failures in {log}")
    for line in FAILURE.findall(log.read_text(errors="replace"))[-REPEATED_LINES:]:
        print(line[:400])


def _print_table(results: Sequence[Result]) -> None:
    print(f"\n{'STEP':20}{'START':>8}{'WALL':>8}{'CPU':>8}  RESULT")
    for result in results:
        times = (divmod(round(seconds), 60) for seconds in (result.start, result.wall, result.cpu))
        print(f"{result.name:20}{''.join(f'{minutes:5}:{seconds:02}' for minutes, seconds in times)}  {result.verdict}")
