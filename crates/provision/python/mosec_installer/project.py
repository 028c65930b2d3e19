"""Installs what `uv sync` would install for a `pyproject.toml` without `uv.lock`.

These are the dependencies, the named extras, the default groups, and the project itself if it has a build system.
uv reads the file itself. pip can only install a project by building it, and knows nothing of `[tool.uv]`, so it gets
lines instead.
"""

import os
import re
import tomllib
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from urllib.parse import quote

from mosec_installer.indexes import indexes_in, without_credentials
from mosec_installer.inputs import RUNTIME_NAMES, Inputs, InstallError, package_name, read_text
from mosec_installer.installer import Installer

# Lock files of other tools, and their keys for the list of packages.
_OTHER_LOCKS = {"poetry.lock": "package", "pdm.lock": "package", "pylock.toml": "packages"}


def read_toml(inputs: Inputs, name: str, directory: Path) -> dict[str, Any]:
    path = inputs.add_path(name, directory)
    try:
        return tomllib.loads(read_text(path))
    except tomllib.TOMLDecodeError as error:
        raise InstallError(f"{inputs.relative(path)} is not valid TOML: {error}") from None


def git_url(repository: str, reference: str | None, subdirectory: str | None) -> str:
    # pip 23 rejects a URL without a host after a name.
    repository = repository.removeprefix("git+").replace("file:///", "file://localhost/")
    url = "git+" + repository + (f"@{reference}" if reference else "")
    return url + (f"#subdirectory={subdirectory}" if subdirectory else "")


class Project:
    """The settings in a `pyproject.toml`."""

    def __init__(self, inputs: Inputs, directory: Path, extras: list[str]) -> None:
        self.inputs = inputs
        self.directory = directory
        self.file = read_toml(inputs, "pyproject.toml", directory)
        inputs.requires_python = str(self.file.get("project", {}).get("requires-python", ""))
        self.settings: dict[str, Any] = self.file.get("tool", {}).get("uv", {})
        if (directory / "uv.toml").exists():
            self.settings = self.settings | read_toml(inputs, "uv.toml", directory)
        self.indexes = indexes_in(self.settings)
        self.is_package = self.settings.get("package", "build-system" in self.file)
        if self.file.get("tool", {}).get("poetry", {}).get("package-mode") is False:
            self.is_package = False
        groups = self.file.get("dependency-groups", {})
        self._groups: dict[str, list[Any]] = {package_name(name): items for name, items in groups.items()}
        if "dev-dependencies" in self.settings:
            self._groups["dev"] = self._groups.get("dev", []) + self.settings["dev-dependencies"]
        optional = self.file.get("project", {}).get("optional-dependencies", {})
        self._optional: dict[str, list[str]] = {package_name(name): items for name, items in optional.items()}
        self.extras = [package_name(name) for name in extras if name.strip()]
        self._check_extras(extras)

    def _check_extras(self, written: list[str]) -> None:
        """Rejects an unknown extra, of which installers only warn."""
        if self.is_package and "optional-dependencies" in self.file.get("project", {}).get("dynamic", []):
            return
        of_poetry = self.file.get("tool", {}).get("poetry", {}).get("extras", {}) if self.is_package else {}
        known = sorted({*self._optional, *map(package_name, of_poetry)})
        for name in filter(None, map(str.strip, written)):
            if not re.fullmatch(r"[\w.-]+", name) or package_name(name) not in known:
                fix = f"choose from {', '.join(known)}" if known else "add it to [project.optional-dependencies]"
                if package_name(name) in self._groups:
                    fix = "it is a dependency group, so add it to `default-groups` in [tool.uv]"
                raise InstallError(f"pyproject.toml has no extra {name!r}: {fix}")

    def extra_flags(self) -> list[str]:
        """Returns the flags that select the extras for uv."""
        return [f"--extra={name}" for name in self.extras]

    def default_groups(self) -> list[str]:
        names = self.settings.get("default-groups", ["dev"])
        names = self._groups if names == "all" else map(package_name, names)
        skips_dev = os.environ.get("UV_NO_DEV", "").lower() in ("1", "true")
        return [name for name in names if name in self._groups and not (skips_dev and name == "dev")]

    def dependencies(self) -> list[str]:
        """Returns the requirements of the project and of the selected extras."""
        return [*self.file.get("project", {}).get("dependencies", []), *self._extra_dependencies(self.extras)]

    def _extra_dependencies(self, names: list[str], parents: tuple[str, ...] = ()) -> Iterator[str]:
        """Replaces references to the project's own extras, for which pip would ask an index."""
        own_name = package_name(self.file.get("project", {}).get("name", ""))
        for name in (name for name in names if name not in parents):
            for requirement in self._optional.get(name, []):
                if package_name(requirement) != own_name:
                    yield requirement
                    continue
                reference, _, outer = requirement.partition(";")
                included = map(package_name, reference.partition("[")[2].partition("]")[0].split(","))
                for found in self._extra_dependencies(list(included), (*parents, name)):
                    text, _, inner = found.partition(";")
                    yield text + _condition(outer, inner)

    def group_dependencies(self, names: list[str], parents: tuple[str, ...] = ()) -> Iterator[str]:
        for name in names:
            if name in parents or name not in self._groups:
                raise InstallError(f"the dependency group {name} in pyproject.toml is missing or includes itself")
            for item in self._groups[name]:
                if isinstance(item, str):
                    yield item
                else:
                    yield from self.group_dependencies([package_name(item["include-group"])], (*parents, name))

    def find_index(self, url: str) -> dict[str, Any] | None:
        return next((item for item in self.indexes if without_credentials(item["url"]) == url.rstrip("/")), None)


def _condition(*markers: str | None) -> str:
    """Returns the end of a requirement that applies if all markers do."""
    joined = " and ".join(f"({marker.strip()})" for marker in markers if marker)
    return f" ; {joined}" if joined else ""


def url_of(index: dict[str, Any], installer: Installer) -> str:
    """Returns the URL of a project's index with the credentials that the node has for it."""
    prefix = "UV_INDEX_" + re.sub(r"\W", "_", index.get("name", "")).upper()
    user, password = (quote(os.environ.get(f"{prefix}_{part}", ""), safe="") for part in ("USERNAME", "PASSWORD"))
    if user or password:
        return without_credentials(index["url"]).replace("//", f"//{user}:{password}@", 1)
    return installer.indexes.with_credentials(index["url"])


class UnlockedProject:
    def __init__(self, project: Project) -> None:
        self._project = project
        inputs, directory = project.inputs, project.directory
        if not project.is_package and not project.extras and "dependencies" not in project.file.get("project", {}):
            raise InstallError(
                "pyproject.toml has neither `dependencies` in [project] nor a package to build: add the "
                "dependencies there, or export them to a requirements file"
            )
        self._groups = list(project.group_dependencies(project.default_groups()))
        # Requirements that must come from a certain index, with its name.
        self._from_index: list[tuple[str, str]] = []
        lines = [line for text in project.dependencies() + self._groups for line in self._with_source(text)]
        for index in project.indexes:
            if index.get("format") == "flat":
                lines.append(f"--find-links '{index['url']}'")
        self._extras = f"[{','.join(project.extras)}]" if project.extras else ""
        if project.is_package:
            lines.append(f"-e ./{inputs.relative(directory)}{self._extras}")
        inputs.add_lines(lines, directory, "dependencies")
        self._constraints = self._locked_versions()

    def install(self, installer: Installer) -> None:
        project = self._project
        indexes = [index for index in project.indexes if index.get("format") != "flat"]
        default = next((index for index in indexes if index.get("default")), None)
        if installer.is_uv:
            arguments: list[str | Path] = ["-e", f".{self._extras}"] if project.is_package else []
            arguments += ["-r", "pyproject.toml", *project.extra_flags(), "-c", installer.write(self._constraints)]
            for group in project.default_groups():
                arguments += ["--group", group]
            installer.install(arguments, {"--index-url"} if default else set(), project.directory)
            return
        constraints = installer.write(self._constraints + project.settings.get("constraint-dependencies", []))
        for index in indexes:
            if lines := [line for line, name in self._from_index if name == index.get("name")]:
                flags = ["-c", str(constraints)]
                installer.install_exactly(lines, project.directory, url_of(index, installer), flags)
        options = [f"--index-url {url_of(default, installer)}"] if default else []
        extras = [index for index in indexes if not index.get("default") and not index.get("explicit")]
        options += [f"--extra-index-url {url_of(index, installer)}" for index in extras]
        next(iter(project.inputs.texts.values())).extend([*options, f"-c ../{constraints.name}"])
        installer.install_inputs(project.inputs, project.inputs.root)

    def _with_source(self, requirement: str) -> Iterator[str]:
        """Yields lines for a requirement, according to `[tool.uv.sources]`."""
        name = package_name(requirement)
        sources = {package_name(key): value for key, value in self._project.settings.get("sources", {}).items()}
        found = sources.get(name, [])
        text, _, marker = requirement.partition(";")
        extras = "".join(re.findall(r"\[.*?\]", text)[:1])
        uncovered = True
        for source in [found] if isinstance(found, dict) else found:
            is_of_other_extra = "extra" in source and package_name(source["extra"]) not in self._project.extras
            if is_of_other_extra or name in RUNTIME_NAMES:
                continue
            condition = _condition(marker, source.get("marker"))
            if "index" in source:
                self._from_index.append((text + condition, source["index"]))
                continue
            uncovered = uncovered and "marker" in source
            if "path" in source:
                path = self._project.inputs.add_path(source["path"], self._project.directory)
                yield f"./{self._project.inputs.relative(path)}{extras}{condition}"
            elif "git" in source:
                reference = source.get("rev") or source.get("tag") or source.get("branch")
                yield f"{name}{extras} @ {git_url(source['git'], reference, source.get('subdirectory'))}{condition}"
            elif "url" in source:
                yield f"{name}{extras} @ {source['url']}{condition}"
            else:
                raise InstallError(f"{name} is a member of a workspace, which needs uv.lock: run `uv lock`")
        if uncovered:
            yield requirement

    def _locked_versions(self) -> list[str]:
        """Returns constraints for the versions in the lock file of another tool."""
        versions: dict[str, set[str]] = {}
        for file, key in _OTHER_LOCKS.items():
            if (self._project.directory / file).exists():
                for package in read_toml(self._project.inputs, file, self._project.directory).get(key, []):
                    if "version" in package and package_name(package["name"]) not in RUNTIME_NAMES:
                        versions.setdefault(package["name"], set()).add(package["version"])
                break
        # Several versions of a package are for different platforms.
        return [f"{name}=={found.pop()}" for name, found in versions.items() if len(found) == 1]
