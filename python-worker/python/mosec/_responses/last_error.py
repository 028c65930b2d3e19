"""Reports server errors to the node agent, so that the status of a failing replica can show the latest one."""

import time
from collections.abc import Callable

_INTERVAL_SECONDS = 0.25

#: Set if the agent knows the message.
send: Callable[[str], None] | None = None
_due = 0.0


def report(text: str) -> None:
    global _due
    if send and (now := time.monotonic()) >= _due:
        _due = now + _INTERVAL_SECONDS
        send(text.encode("utf-8", "replace").decode())
