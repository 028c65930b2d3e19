"""Finds the local files that requirements refer to, and prepares requirements files that pip and uv read alike.

The installers resolve and check the requirements. This module only follows references, by pip's rules:

- `-r` and `-c` are relative to the file that contains them. So is `--find-links`, if that path exists.
- Other paths are relative to the working directory, which is the source directory here.
- One line may have several options, which uv does not accept.
"""

import codecs
import hashlib
import os
import re
import shlex
from collections.abc import Iterable, Iterator
from pathlib import Path
from urllib.parse import unquote

# Distributions with the package `mosec`. Workers always use the one of the node.
RUNTIME_NAMES = ("mosec", "mosec-cluster")
# A reference that pip and uv replace by the value of an environment variable.
VARIABLE = re.compile(r"\$\{([A-Z0-9_]+)\}")
# The path of a project's file, its name, and the extras to install.
PROJECT_FILE = re.compile(r"((?:.*/)?(pyproject\.toml|uv\.lock))(?:\[(.*)\])?")

_ARCHIVES = (".whl", ".zip", ".tar", ".tar.gz", ".tgz", ".tar.bz2", ".tar.xz")
_NAMED_URL = re.compile(r"([\w.-]+)\s*(\[[^]]*\])?\s*@\s*(.+)")
_HASH_OR_COMMIT = re.compile(r"--hash[= ]|[#&](sha\d+|md5)=|@[0-9a-f]{40}\b")
_LONG_OPTIONS = {"-r": "--requirement", "-c": "--constraint", "-f": "--find-links", "-i": "--index-url"}
_BYTE_ORDER_MARKS = {
    codecs.BOM_UTF32_LE: "utf-32",
    codecs.BOM_UTF32_BE: "utf-32",
    codecs.BOM_UTF16_LE: "utf-16",
    codecs.BOM_UTF16_BE: "utf-16",
}


class InstallError(Exception):
    """A problem that the user or the operator can fix. The message says how."""


def package_name(requirement: str) -> str:
    """Returns the normalized name at the start of a requirement."""
    return re.sub(r"[-_.]+", "-", re.split(r"[^\w.-]", requirement.strip())[0]).lower()


def read_text(path: Path) -> str:
    data = path.read_bytes()
    encoding = next((name for mark, name in _BYTE_ORDER_MARKS.items() if data.startswith(mark)), "utf-8-sig")
    # Comments may be in any code page.
    return data.decode(encoding, errors="replace")


class Inputs:
    """Everything in the source directory that decides the content of an environment."""

    def __init__(self, root: Path, is_bundle: bool) -> None:
        self.root = root
        self.is_bundle = is_bundle
        # Lines of each requirements file for the installer, by its new path. The first file includes the others.
        self.texts: dict[str, list[str]] = {}
        self.files: set[Path] = set()
        # Whether a directory is installed. Its build may read any file of the source.
        self.has_directory = False
        # Requirements whose content can change although their text stays the same.
        self.unpinned: list[str] = []
        # Packages in requirements files that may be meant as paths: the place, the name and the directory of the file.
        self.local_names: list[tuple[str, str, str]] = []
        # Long names of the options in all files, such as `--index-url`.
        self.options: set[str] = set()
        # Names of the environment variables that lines refer to.
        self.variables: set[str] = set()
        self.runtime_versions: dict[str, str] = {}
        self.requires_python = ""
        self.missing_links: list[str] = []
        self._open_files: list[Path] = []

    def digest(self) -> str:
        """Returns a hash of the names and contents of the files, or an empty text if there are none."""
        total = hashlib.sha256()
        for path in sorted(self.files):
            with path.open("rb") as file:
                total.update(os.fsencode(self.relative(path)) + b"\0" + hashlib.file_digest(file, "sha256").digest())
        return total.hexdigest() if self.files else ""

    def relative(self, path: Path) -> str:
        return os.path.relpath(path, self.root)

    def add_path(self, text: str, *directories: Path) -> Path:
        """Adds a file, or a directory to install. Returns its path in the first of `directories` that has it."""
        paths = [Path(os.path.normpath(directory / text)) for directory in directories]
        path = next((path for path in paths if path.exists()), paths[0])
        if self.is_bundle and (os.path.isabs(text) or not path.is_relative_to(self.root)):
            raise InstallError(f"the nodes do not get {text}: use a relative path inside the source directory")
        if not path.exists():
            raise InstallError(f"{self.relative(path)} {self._absence(path)}")
        if path.is_dir():
            self.has_directory = True
            if not self.is_bundle:
                self.unpinned.append(text)
        else:
            self.files.add(path)
        return path

    def add_links(self, text: str, *directories: Path) -> str:
        """Adds a value of `--find-links`. Returns it in a form that does not depend on the working directory."""
        if re.search(r"^/|^~|:|\$", text):
            return Path(text).as_uri() if text.startswith("/") else text
        paths = [Path(os.path.normpath(directory / text)) for directory in directories]
        path = next((path for path in paths if path.exists()), None)
        if path is None and os.path.exists(text):
            return Path(text).absolute().as_uri()
        if path is None:
            self.missing_links.append(f"--find-links {text} {self._absence(paths[0])}")
            return ""
        if self.is_bundle and not path.is_relative_to(self.root):
            raise InstallError(f"the nodes do not get {text}: use a relative path inside the source directory")
        files = path.iterdir() if path.is_dir() else [path]
        self.files.update(file for file in files if file.name.endswith((*_ARCHIVES, ".html")) and file.is_file())
        return path.as_uri()

    def add_lines(self, lines: Iterable[str], directory: Path, label: str = "") -> str:
        """Adds the lines of a requirements file in `directory`. Returns its key in `texts`."""
        key = f"{len(self.texts)}/" + re.sub(r"[^\w.-]", "_", Path(label or "requirements").stem) + ".txt"
        result = self.texts[key] = []
        for number, line in _join_lines(lines):
            self.variables.update(VARIABLE.findall(line))
            try:
                if line.startswith("-") and not re.match("-e|--editable", line):
                    result += [self._add_option(name, value, directory) for name, value in _split_options(line)]
                else:
                    result.append(self._add_requirement(line, directory))
                    self._note_local_name(line, directory, f"{label}:{number}")
            except (InstallError, ValueError) as error:
                raise InstallError(f"{label}:{number}: {error}" if label else str(error)) from None
        return key

    def _note_local_name(self, line: str, directory: Path, place: str) -> None:
        """Records a line of a file if it may be meant as a path. `deploy/local_names.rs` decides what follows."""
        bare = re.fullmatch(r"(\w[\w.-]*)\s*(\[.*\])?\s*(;.*)?", line)
        if bare and self._open_files:
            exists = any(os.path.exists(parent / bare[1]) for parent in (directory, self.root))
            if exists or bare[1].endswith((".txt", ".in")):
                self.local_names.append((place, bare[1], self.relative(directory)))

    def _add_option(self, name: str, value: str, directory: Path) -> str:
        self.options.add(name)
        if name == "--find-links":
            value = self.add_links(value, directory, self.root)
            return value and f"{name} {value}"
        if name in ("--requirement", "--constraint"):
            if re.match(r"https?://|\$\{", value):
                self.unpinned.append(value)
            else:
                project = PROJECT_FILE.fullmatch(value)
                value = "../" + self._add_file(self.add_path(project[1] if project else value, directory))
        return f"{name} {value}".strip()

    def _add_file(self, path: Path) -> str:
        label = self.relative(path)
        if path in self._open_files:
            raise InstallError(f"{label} includes itself: remove this line")
        if path.is_dir() or path.suffix in (".toml", ".yaml", ".yml") or path.name.startswith("Pipfile"):
            raise InstallError(f"expected a requirements file, or only pyproject.toml or uv.lock, found {label}")
        self._open_files.append(path)
        key = self.add_lines(read_text(path).splitlines(), path.parent, label)
        self._open_files.pop()
        return key

    def _add_requirement(self, line: str, directory: Path) -> str:
        match = re.fullmatch(r"((?:-e|--editable)[\s=]*)?(.*?)(\s*;.*|\s+--?[a-zA-Z].*)?", line)
        assert match
        editable, target, rest = "-e " if match[1] else "", match[2].strip("\"'"), match[3] or ""
        name, extras = "", ""
        if named := _NAMED_URL.fullmatch(target):
            name, extras, target = named[1], named[2] or "", named[3]
        target = re.sub(r"^(file:/*)?\$\{PROJECT_ROOT\}", ".", target)
        is_url = re.match(r"(?!file:)[\w+.-]+:|\$\{", target)
        path, bracket, own_extras = target.partition("[")
        is_path = not is_url and (path.startswith((".", "file:")) or "/" in path or path.endswith(_ARCHIVES))
        egg = re.search(r"[#&]egg=(.*)", target)
        wheel = re.search(r"([\w.]+)-[^/]*\.whl", target)
        found = egg or wheel
        name = package_name(name or (found[1] if found else "" if is_url or is_path else target))
        if name in RUNTIME_NAMES:
            if version := re.search(r"==\s*([\w.+]+)$", target):
                self.runtime_versions[name] = version[1].rstrip(".")
            return ""
        if is_url and not _HASH_OR_COMMIT.search(line):
            self.unpinned.append(name or target)
        if not is_path:
            # `pip freeze` writes repositories as editable, but uv accepts this only for directories.
            return target + rest if editable and is_url else line
        if path.startswith("file:"):
            path = unquote(re.sub(r"^file:(//(localhost)?)?|#.*", "", path))
        # People also run pip in the directory of the file.
        target = "./" + self.relative(self.add_path(path, self.root, directory)) + (extras or bracket + own_extras)
        return editable + (f'"{target}"' if editable and " " in target else target) + re.sub(r"^\s*;", " ;", rest)

    def _absence(self, path: Path) -> str:
        if not self.is_bundle:
            return "does not exist"
        return f"does not exist or is not uploaded: if Git ignores it, add `!/{self.relative(path)}` to .mosecignore"


def _join_lines(lines: Iterable[str]) -> Iterator[tuple[int, str]]:
    """Joins continued lines and removes comments. Yields each text with the number of its first line."""
    start, text = 0, ""
    for number, line in enumerate([*lines, ""], 1):
        start = start if text else number
        text += re.sub(r"(^|\s)#.*", "", line)
        if text.endswith("\\"):
            text = text[:-1]
            continue
        if text.strip():
            yield start, re.sub(r"\s", " ", text.strip())
        text = ""


def _split_options(line: str) -> list[tuple[str, str]]:
    """Returns the long name and the value of each option in a line."""
    options: list[tuple[str, str]] = []
    for word in shlex.split(line):
        if word.startswith("--"):
            name, _, value = word.partition("=")
            options.append((name, value))
        elif word.startswith("-"):
            options.append((_LONG_OPTIONS.get(word[:2], word[:2]), word[2:].removeprefix("=")))
        else:
            name, value = options.pop()
            options.append((name, f"{value} {word}".strip()))
    return options
