"""Warns of a fault of this replica that its responses do not show, in its log and in `mosectl status`."""

from collections.abc import Callable

from mosec.log import internal_logger

#: Passes a text to the node agent. `None` unless this process is a worker whose agent accepts warnings.
send: Callable[[str], None] | None = None


def warn(label: str, text: str) -> None:
    """`label`: names the worker in the log. The status lists all replicas with the same `text` together."""
    internal_logger().warning("%s %s", label, text)
    if send is not None:
        send(text)
