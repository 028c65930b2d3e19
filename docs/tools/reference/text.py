"""Turns the plain texts of the code into Markdown."""

import re
from collections.abc import Iterable, Sequence

# Code, or a word that is code: a flag, a variable, a URL, or anything with a symbol of Markdown.
_CODE = re.compile(r"`[^`]+`|(?<![^\s(])(?:--\w|[^\s`(]*(?:[*_<\[]|://))[^\s`]*?(?=[.,;:)]*(?:\s|$))")


def sentences(text: str) -> str:
    """Returns the text in one line, with backticks around code and with a final period."""
    text = _CODE.sub(lambda match: f"`{match[0].strip('`')}`", " ".join(text.split()))
    return f"{text.removesuffix('.')}." if text else ""


def names(words: Iterable[str]) -> str:
    return ", ".join(f"`{word}`" for word in words)


def table(head: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    lines = ["| " + " | ".join(cell.replace("|", "\\|") for cell in row) + " |" for row in (head, *rows)]
    return "\n".join([lines[0], "|---" * len(head) + "|", *lines[1:]])
