"""Distinguishes IDs, counters and times from the results of a random model. Pure."""

import itertools
import re
from collections.abc import Sequence
from typing import Any

from mosec._batch_check.differences import Field, field_of, leaves

# The last words of names, such as `created_at` and `tookMs`.
_TIME_WORDS = frozenset(
    "at created date duration elapsed latency ms ns seconds time timestamp timing timings took ts us".split()  # noqa: SIM905 - a list would take 16 lines
)
_ID_WORDS = frozenset(("id", "uuid"))
_WORD_BREAK = re.compile(r"[^A-Za-z0-9]|(?<=[a-z])(?=[A-Z])")
# A UUID, a hash or a timestamp.
_ID_TEXT = re.compile(r"(?=.*[0-9])[A-Za-z0-9_:.+-]{16,64}")


def is_incidental(field: Field, answers: Sequence[Any]) -> bool:
    """Returns whether a field that varies is no result. `answers`: those that ran alone, in the order of time."""
    if not field:
        return False
    if any(_last_word(key) in _TIME_WORDS for key in field):
        return True
    values = [_first_value(field, answer) for answer in answers]
    if None in values or len(set(values)) < len(values):
        return False
    if _last_word(field[-1]) in _ID_WORDS:
        return True
    if all(type(value) is int for value in values):
        return all(earlier < later for earlier, later in itertools.pairwise(values))
    return all(type(value) is str and _ID_TEXT.fullmatch(value) for value in values)


def _last_word(key: str) -> str:
    return str(_WORD_BREAK.split(key)[-1]).lower()


def _first_value(field: Field, answer: Any) -> Any:
    return next((leaf for place, leaf in leaves(answer) if field_of(place) == field), None)
