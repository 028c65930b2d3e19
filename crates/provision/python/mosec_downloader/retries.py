"""Repeats requests after temporary errors."""

import time
from collections.abc import Callable
from typing import TypeVar

from mosec_downloader.errors import DownloadError, TemporaryError

T = TypeVar("T")

# Seconds between attempts that make no progress. The agent then repeats the whole start.
_PAUSES = (0.5, 2.0, 8.0)
# The hub counts requests in windows of five minutes.
_MAX_PAUSE = 300
# Seconds without data. A mirror may have to fetch a file before it responds.
_TIMEOUT = 60
# Both limits for a user who waits for a command.
_INTERACTIVE_SECONDS = 10


class Retries:
    """The base of clients. `is_interactive`: whether to fail instead of waiting for long."""

    def __init__(self, is_interactive: bool) -> None:
        self._is_interactive = is_interactive
        self.timeout = _INTERACTIVE_SECONDS if is_interactive else _TIMEOUT
        #: The reason for the current pause, if there is one.
        self.delay = ""

    def retry(self, attempt: Callable[[], T], progress: Callable[[], int] = int) -> T:
        """Repeats `attempt` after temporary errors. Their count starts again if `progress` reaches a new maximum."""
        failures = best = 0
        while True:
            try:
                return attempt()
            except TemporaryError as error:
                if progress() > best:
                    failures, best = 0, progress()
                if failures == len(_PAUSES):
                    raise
                if self._is_interactive and error.pause > _INTERACTIVE_SECONDS:
                    raise DownloadError(f"{error}: try again in {error.pause:.0f} s") from None
                self.delay = str(error)
                time.sleep(min(max(error.pause, _PAUSES[failures]), _MAX_PAUSE))
                self.delay = ""
                failures += 1
