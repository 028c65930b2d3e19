"""Warns of a fault of this replica that its responses do not show, in its log and in `mosectl status`."""

from collections.abc import Callable

from mosec.log import internal_logger

#: Tells the node agent a text, and whether its fault has ended. `None` unless the agent of a worker accepts warnings.
send: Callable[[str, bool], None] | None = None


def warn(label: str, text: str) -> None:
    """`label`: names the worker in the log. The status lists all replicas with the same `text` together."""
    internal_logger().warning("%s %s", label, text)
    if send is not None:
        send(text, False)


def withdraw(text: str) -> None:
    """Removes an earlier warning from the status."""
    if send is not None:
        send(text, True)
