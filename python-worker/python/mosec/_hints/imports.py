"""Measures the imports during the start of a worker, and says how `preload` avoids slow ones."""

import sys
import time
from collections import defaultdict

from mosec.log import internal_logger

# Processor time in seconds above which a hint appears. Elapsed time would also count the load of the host.
_SLOW = 2.0
_SLOW_IN_FORK = 1.0


class _Timer:
    """A finder that finds nothing, and so appears in no traceback. An import counts until its last nested import."""

    def __init__(self, is_fork: bool) -> None:
        self.is_fork = is_fork
        self.seconds: dict[str, float] = defaultdict(float)
        self._outermost = ""
        self._last = 0.0

    def find_spec(self, name: str, path: object = None, target: object = None) -> None:
        if self is not _timer:
            return
        now = time.process_time()
        if _is_loading(self._outermost):
            self.seconds[self._outermost] += now - self._last
        else:
            self._outermost = name
        self._last = now


_timer: _Timer | None = None


def measure(is_fork: bool) -> None:
    global _timer
    _timer = _Timer(is_fork)
    sys.meta_path.insert(0, _timer)


def report() -> None:
    """Logs a hint if the imports since `measure` were slow, at most once."""
    global _timer
    if _timer is None:
        return
    seconds, is_fork = dict(_timer.seconds), _timer.is_fork
    if (total := sum(seconds.values())) < (_SLOW_IN_FORK if is_fork else _SLOW):
        return
    _timer, slowest = None, max(seconds, key=seconds.__getitem__)
    if is_fork:
        advice = f"to preload them too, begin `__init__` with `import {slowest}`"
    else:
        advice = "with `preload=True` for this stage (`preload: true` in a manifest), later workers start without them"
    internal_logger().info("the imports of this worker took %.1f s, above all %s: %s", total, slowest, advice)


def _is_loading(name: str) -> bool:
    try:
        # Ordinary access to an attribute would load a lazy module.
        return bool(object.__getattribute__(sys.modules.get(name), "__spec__")._initializing)
    except AttributeError:
        return False
