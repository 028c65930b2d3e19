"""Ends a text at a stop sequence, however the text is divided into pieces. Pure."""

from collections.abc import Iterable


class StopFilter:
    """The sequence that is complete first ends the text. If several are complete at once, the longest one counts."""

    def __init__(self, stops: Iterable[str]) -> None:
        self.has_stopped = False
        self._stops = [stop for stop in stops if stop]
        #: The end of the text, if it may be the start of a sequence.
        self._held = ""

    def add(self, piece: str) -> str:
        """Returns the text that is now certain to come before any sequence."""
        if self.has_stopped:
            return ""
        text = self.flush() + piece
        if matches := [(start + len(stop), start) for stop in self._stops if (start := text.find(stop)) >= 0]:
            self.has_stopped = True
            return text[: min(matches)[1]]
        end = min((_start_of_prefix(text, stop) for stop in self._stops), default=len(text))
        self._held = text[end:]
        return text[:end]

    def flush(self) -> str:
        """Returns the text that was held back."""
        held, self._held = self._held, ""
        return held


def _start_of_prefix(text: str, stop: str) -> int:
    """Returns the first position from which the rest of the text is a prefix of `stop`."""
    start = text.find(stop[0], max(0, len(text) - len(stop)))
    while start >= 0 and not stop.startswith(text[start:]):
        start = text.find(stop[0], start + 1)
    return len(text) if start < 0 else start
