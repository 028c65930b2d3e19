"""The code in docs/guides/clients.md, and its results with a model that counts."""

import re
import textwrap
from typing import Any

from kit import ROOT

# The suite has its own network, so these ports are free.
URL = "http://127.0.0.1:8000"
ORIGIN = "http://localhost:5173"

PROMPT = "Count on from 41"
MESSAGES: list[Any] = [{"role": "user", "content": PROMPT}]
ANSWER = " 42 43 44"
# Input and output tokens of this chat and of embedding "Hello". A token is a character, or a space and a number.
CHAT_TOKENS = (14, 3)
HELLO_TOKENS = (5, 0)


def snippet(heading: str) -> str:
    """Returns the first block of code after a heading."""
    found = re.search(rf"\n## {heading}\n.*?```\w+\n(.*?)```", (ROOT / "docs/guides/clients.md").read_text(), re.DOTALL)
    assert found, f"docs/guides/clients.md has no code after the heading {heading!r}"
    return textwrap.dedent(found[1])


def run_snippet(heading: str) -> dict[str, Any]:
    """Runs a block of Python, and returns its variables."""
    variables: dict[str, Any] = {}
    exec(snippet(heading), variables)
    return variables
