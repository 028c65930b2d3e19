"""The polling loop of all tests."""

import time
from collections.abc import Callable
from typing import TypeVar

T = TypeVar("T")
Errors = tuple[type[Exception], ...]

# Seconds. Only reached if something is wrong, so it can be long enough for a busy machine.
TIMEOUT = 120


class WaitTimeout(AssertionError):
    """A condition did not become true in time."""


def wait_until(
    condition: Callable[[], T | None],
    description: str,
    timeout: float = TIMEOUT,
    *,
    ignore: Errors = (),
    pause: float = 0,
    check: Callable[[], object] = lambda: None,
) -> T:
    """Returns the first true result of `condition`. Errors of the types in `ignore` count as false.

    `check` is called after each false result. It raises an error if further waiting is useless.
    `pause`: further seconds between the calls of an expensive condition.
    """
    start = time.monotonic()
    while True:
        cause, polled = None, time.monotonic()
        try:
            if result := condition():
                return result
        except ignore as error:
            cause = error
        check()
        elapsed = time.monotonic() - start
        if elapsed > timeout:
            raise WaitTimeout(f"timed out after {timeout} s, expected: {description}") from cause
        # Many conditions start a process. The longer they and the whole wait take, the less often they run.
        longest = min(0.25 + 4 * (time.monotonic() - polled), 1)
        time.sleep(pause + min(0.01 + elapsed / 5, longest))
