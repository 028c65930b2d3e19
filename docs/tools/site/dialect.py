"""Adapts the Markdown of GitHub to Python-Markdown, which the generator uses."""

import re
from collections.abc import Callable

from ..pages import MARKDOWN

_CODE_OR_LINK = re.compile(r"(`+).+?\1|(?<=\]\()(?P<path>[^\s#:)]+)(?=[ #)])", re.DOTALL)


def replace_links(page: str, replace: Callable[[str], str]) -> str:
    """Replaces the path of each relative link and image outside of code."""
    return _CODE_OR_LINK.sub(lambda match: replace(match["path"]) if match["path"] else match[0], page)


def unescape_bars(page: str) -> str:
    """Removes the backslash that only GitHub needs before a `|` in the code of a table."""

    def in_row(row: re.Match[str]) -> str:
        return re.sub(r"`[^`]+`", lambda code: code[0].replace("\\|", "|"), row[0])

    return re.sub(r"(?m)^ *\|.*\|$", in_row, page)


def indent_lists(page: str) -> str:
    """Indents the content of list items by four columns, and adds the empty lines that GitHub does not need."""
    lines = page.split("\n")
    gaps = set()
    for token in MARKDOWN.parse(page):
        start, end = token.map or (0, 0)
        if token.type == "list_item_open":
            extra = " " * (4 - len(f"{token.info}{token.markup} "))
            lines[start + 1 : end] = [line and extra + line for line in lines[start + 1 : end]]
            if "" in lines[start:end]:
                gaps.add(end)
        elif token.type.endswith("_list_open") and token.level == 0:
            gaps.add(start)
    return "\n".join(f"\n{line}" if number in gaps else line for number, line in enumerate(lines))
