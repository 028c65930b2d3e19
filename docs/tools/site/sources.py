"""Collects the pages of the site: those in docs/, and the other files of the repository to which they link."""

import os
import shutil
from pathlib import Path

from .dialect import indent_lists, replace_links, unescape_bars

_PICTURES = (".png", ".svg", ".jpg", ".webp", ".gif")
_LANGUAGES = {".py": "python", ".rs": "rust", ".yaml": "yaml", ".yml": "yaml", ".toml": "toml", ".sh": "sh"}
_SEARCHED = ("docs/tutorial", "docs/guides", "docs/concepts", "docs/reference", "examples", "bench")
_NOT_SEARCHED = "---\nsearch:\n  exclude: true\n---\n\n"


class Sources:
    def __init__(self, root: Path) -> None:
        self._root = root
        self._docs = root / "docs"
        self._files = sorted([*self._docs.glob("*.md"), *self._docs.glob("*/*.md")])
        self._problems: list[str] = []

    def copy_to(self, directory: Path) -> list[str]:
        """Writes the input of the generator, and returns a message for each link to a missing file."""
        for file in self._files:  # grows while links are found
            target = directory / self._place(file)
            target.parent.mkdir(parents=True, exist_ok=True)
            if target.suffix == ".md":
                target.write_text(self._page(file))
            else:
                shutil.copy(file, target)
        return self._problems

    def _place(self, file: Path) -> Path:
        """Returns the path of a file in the input of the generator, which skips hidden names."""
        is_manual = file.is_relative_to(self._docs)
        path = file.relative_to(self._docs) if is_manual else "repository" / file.relative_to(self._root)
        path = Path(*(part.lstrip(".") for part in path.parts))
        is_unchanged = file.suffix in (".md", ".json", *_PICTURES) or b"\0" in file.read_bytes()
        return path if is_unchanged else path.with_name(f"{path.name}.md")

    def _page(self, file: Path) -> str:
        name = file.relative_to(self._root)
        if file.suffix != ".md":
            return f"{_NOT_SEARCHED}# `{name}`\n\n`````{_LANGUAGES.get(file.suffix, '')}\n{file.read_text()}\n`````\n"
        text = file.read_text() if file.exists() else f"# `{name.parent}`\n"
        if not file.exists() or name.match("examples/*/README.md"):
            text += _list_files(file.parent)
        text = indent_lists(replace_links(unescape_bars(text), lambda link: self._follow(file, link)))
        if "```mermaid" in text:  # The theme would load this script from another host.
            text += f'\n<script src="{os.path.relpath("assets/mermaid.js", self._place(file).parent)}"></script>\n'
        return text if any(map(name.is_relative_to, _SEARCHED)) else _NOT_SEARCHED + text

    def _follow(self, page: Path, link: str) -> str:
        """Adds the target of a link to the site, and returns the link to its place there."""
        file = Path(os.path.normpath(page.parent / link))
        if not file.exists() or not file.is_relative_to(self._root):
            self._problems.append(f"{page.relative_to(self._root)} links to {link}, which is not in the repository")
            return link
        file = file / "README.md" if file.is_dir() else file
        if file not in self._files:
            self._files.append(file)
        return os.path.relpath(self._place(file), self._place(page).parent)


def _list_files(directory: Path) -> str:
    """Links the code in a directory. Other files may be the data or the keys of the current user."""
    names = sorted(file.name for file in directory.iterdir())
    names = [name for name in names if name.endswith((*_LANGUAGES, ".service", ".example", "requirements.txt"))]
    return "\n## Source files\n\n" + "".join(f"- [`{name}`]({name})\n" for name in names) if names else ""
