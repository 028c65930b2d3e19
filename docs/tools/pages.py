"""Reads the Markdown of the manual as GitHub does."""

from pathlib import Path
from typing import NamedTuple

from markdown_it import MarkdownIt

ROOT = Path(__file__).resolve().parents[2]
MARKDOWN = MarkdownIt("commonmark").enable("table")


class Code(NamedTuple):
    """A fenced block, or a piece of code in a sentence, which has the language `inline`."""

    language: str
    text: str
    line: int
    #: The words after the language, such as `title="server.py"`.
    options: str = ""


def find_code(page: str) -> list[Code]:
    found = []
    for token in MARKDOWN.parse(page):
        line = token.map[0] + 1 if token.map else 0
        if token.type == "fence":
            language, _, options = token.info.partition(" ")
            found.append(Code(language, token.content, line, options))
        found += [Code("inline", child.content, line) for child in token.children or [] if child.type == "code_inline"]
    return found
