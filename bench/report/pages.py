"""Replaces the text between `<!-- figures: NAME -->` and `<!-- end -->` in REPORT.md and the README."""

import re
import shutil
from pathlib import Path

from . import ROOT, headline
from .parts import PARTS
from .results import Results

_BLOCK = re.compile(r"<!-- figures: (\S+) -->.*?<!-- end -->", re.DOTALL)


def write(results: Results, root: Path) -> None:
    """Writes the pages and plots below `root`. Replaces every block, so that no figure of another commit remains."""
    for directory in ("bench", "docs/img"):
        (root / directory).mkdir(parents=True, exist_ok=True)
    blocks = {name: _block(results, name, root) for name in PARTS}
    pages = {
        "bench/REPORT.md": blocks | {"origin": results.origin},
        "README.md": {"headline": headline.summarize(results)},
    }
    for page, text in {page: _fill(ROOT / page, blocks) for page, blocks in pages.items()}.items():
        (root / page).write_text(text)


def _block(results: Results, name: str, root: Path) -> str:
    plot = f"docs/img/bench-{name}.png"
    (root / plot).unlink(missing_ok=True)
    if not (text := results.text(name)):
        outcome = "failed" if results.file(name, "failed").exists() else "was not measured"
        return f"The part `{name}` {outcome} at this commit."
    if results.file(name, "png").exists():
        shutil.copy(results.file(name, "png"), root / plot)
        text += f"\n\n![Plot of the part {name}](../{plot})"
    return text


def _fill(page: Path, blocks: dict[str, str]) -> str:
    text = page.read_text()
    if different := blocks.keys() ^ set(_BLOCK.findall(text)):
        raise ValueError(
            f"{page} must have one block `<!-- figures: NAME -->` for each part: add or remove {different}"
        )
    return _BLOCK.sub(lambda block: f"<!-- figures: {block[1]} -->\n\n{blocks[block[1]]}\n\n<!-- end -->", text)
