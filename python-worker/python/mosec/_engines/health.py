"""Decides whether the response to a health check shows a healthy engine. Pure."""

import re
from collections.abc import Sequence
from dataclasses import dataclass
from http import HTTPStatus

# Number of characters of a body that a report shows.
_MAX_SHOWN = 200
# With these around it, a text is only a part of a word, as in NOT_READY and not-ready.
_WORD_CHARACTER = r"[\w-]"
# The state that servers such as Cog report instead of READY while all their places are taken.
_BUSY_TEXT = "BUSY"
# The state in which they stay if the model cannot be loaded.
_FAILED_TEXT = "SETUP_FAILED"
#: The beginning of a problem that waiting does not solve.
FAILED_SETUP = "reports that the setup has failed"


@dataclass(frozen=True)
class HealthRule:
    """The settings of an engine for its health checks."""

    is_strict: bool
    #: Unless this is empty, the body must have one of them.
    texts: Sequence[str]

    def problem_at_start(self, status: int, body: bytes) -> str | None:
        """Returns why the engine is not ready, or `None` if it is."""
        text = body.decode(errors="replace")
        if self.texts and _has_words(text, _FAILED_TEXT):
            return f"{FAILED_SETUP}: {_shorten(text)}"
        if status >= (400 if self.is_strict else 500):
            return f"responded with status {status}" + (f" and {_shorten(text)}" if self.texts else "")
        if self.texts and not any(_has_words(text, wanted) for wanted in self.texts):
            expected = " or ".join(map(repr, self.texts))
            return f"responded with {_shorten(text)} instead of {expected} (`health_contains`)"
        return None

    def problem_in_service(self, status: int, body: bytes) -> str | None:
        """The same for an engine that has been ready. It may also be busy, because a restart would not help then."""
        if status == HTTPStatus.TOO_MANY_REQUESTS:
            return None
        texts = [*self.texts, _BUSY_TEXT] if self.texts else []
        return HealthRule(self.is_strict, texts).problem_at_start(status, body)


def _has_words(text: str, wanted: str) -> bool:
    before = f"(?<!{_WORD_CHARACTER})" if re.match(_WORD_CHARACTER, wanted[0]) else ""
    after = f"(?!{_WORD_CHARACTER})" if re.match(_WORD_CHARACTER, wanted[-1]) else ""
    return re.search(before + re.escape(wanted) + after, text) is not None


def _shorten(text: str) -> str:
    return repr(text[:_MAX_SHOWN]) + ("..." if len(text) > _MAX_SHOWN else "")
