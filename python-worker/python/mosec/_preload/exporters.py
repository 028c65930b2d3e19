"""Lets a template fork although its code has set up OpenTelemetry."""

import threading
from typing import Any


def flush() -> set[int]:
    """Empties the batch processors of OpenTelemetry, and returns the ids of their threads, which each fork restarts.

    Otherwise, a processor could open a connection after the checks of the template, and all workers would share it.
    """
    ids = set()
    for thread in threading.enumerate():
        processor: Any = getattr(getattr(thread, "_target", None), "__self__", None)
        if thread.name.startswith("OtelBatch") and thread.native_id and hasattr(processor, "_at_fork_reinit"):
            processor.force_flush()
            ids.add(thread.native_id)
    return ids
