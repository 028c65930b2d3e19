"""Installs the packages of a `uv.lock`.

`uv sync` downloads from the URLs in the lock file, whatever the settings of the node are, and pip cannot read the file.
So each package becomes a line with its version and hashes. An exported requirements file is not enough, because it does
not say which index has a package, and pip rejects files in which only some lines have hashes.
"""

import importlib
import os
import re
import tomllib
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any
from urllib.parse import parse_qs, urlsplit

from mosec_installer.inputs import RUNTIME_NAMES, InstallError, package_name
from mosec_installer.installer import Installer
from mosec_installer.project import Project, git_url, read_toml, url_of

_PYPI = "https://pypi.org/simple"
_PATH_KEYS = ("path", "directory", "editable")

Package = dict[str, Any]


class LockedProject:
    def __init__(self, project: Project) -> None:
        self._project = project
        inputs = project.inputs
        self._lock = read_toml(inputs, "uv.lock", project.directory)
        if (version := self._lock.get("version")) != 1:
            raise InstallError(f"expected uv.lock of version 1, found {version}: deploy the output of `uv export`")
        self._packages: list[Package] = self._lock.get("package", [])
        root = next((package for package in self._packages if "." in package["source"].values()), None)
        if root is None:
            raise InstallError("uv.lock has no project in its own directory: deploy the output of `uv export`")
        self._root = root
        self._check_is_current()
        for package in self._needed(None):
            source = package["source"]
            for key in source.keys() & _PATH_KEYS:
                inputs.add_path(source[key], project.directory)
            if directory := self._uploaded_registry(source.get("registry", _PYPI)):
                inputs.files.update(path for path in directory.rglob("*") if path.is_file())

    def install(self, installer: Installer) -> None:
        project = self._project
        selected = self._export(installer) if installer.is_uv else self._select_for(installer.environment.version)
        unisolated = set(map(package_name, project.settings.get("no-build-isolation-package", [])))
        groups: dict[tuple[bool, str, bool], list[str]] = {}
        for package, marker in selected:
            source = package["source"]
            if package["name"] not in RUNTIME_NAMES and "virtual" not in source:
                hashes = _hashes(package)
                line = _requirement(package) + (f" ; {marker}" if marker else "") + hashes
                # Builds without isolation come last, because they import other packages.
                key = (package["name"] in unisolated, source.get("registry", ""), bool(hashes))
                groups.setdefault(key, []).append(line)
        for (is_unisolated, registry, _), lines in sorted(groups.items()):
            flags = ["--no-build-isolation"] if is_unisolated else []
            if registry:
                self._install_from(registry, lines, flags, installer)
            else:
                installer.install_exactly(lines, project.directory, flags=flags)

    def _install_from(self, registry: str, lines: list[str], flags: list[str], installer: Installer) -> None:
        """Installs packages that were locked with `registry`, which is a URL or a path."""
        uploaded = self._uploaded_registry(registry)
        named = self._project.find_index(registry) or self._project.find_index(f"file://{registry}")
        if "://" in registry:
            url = url_of(named or {"url": registry}, installer)
            is_flat = bool(named and named.get("format") == "flat") or registry.endswith(".html")
        else:
            directory = uploaded or self._project.directory / registry
            url = directory.as_uri() if directory.exists() else ""
            is_flat = not any(directory.glob("*/index.html"))

        def install(uses_registry: bool) -> None:
            links = [f"--find-links {url}"] if uses_registry and is_flat else []
            index = url if uses_registry and not is_flat else None
            # In the directory of the project, uv would apply its overrides to the locked versions.
            installer.install_exactly([*links, *lines], installer.work, index, flags)

        if not url or registry.rstrip("/") == _PYPI:
            install(uses_registry=False)
        elif named or uploaded or not installer.indexes.is_configured:
            install(uses_registry=True)
        else:
            # The registry is a setting of the developer's machine, such as a mirror, so the node's settings come first.
            try:
                install(uses_registry=False)
            except InstallError as error:
                try:
                    install(uses_registry=True)
                except InstallError:
                    raise InstallError(f"{error}\nThe index in uv.lock failed too: {registry}") from None

    def _uploaded_registry(self, registry: str) -> Path | None:
        """Returns the path of a registry if it is a directory of the source."""
        path = Path(os.path.normpath(self._project.directory / registry))
        is_inside = "://" not in registry and path.is_relative_to(self._project.inputs.root)
        return path if is_inside and path.is_dir() else None

    def _export(self, installer: Installer) -> Iterator[tuple[Package, str]]:
        """Lets uv select the packages. Yields each with the marker for the platforms that need it."""
        command = ["uv", "export", "--frozen", "--format", "pylock.toml", "--python", str(installer.environment.python)]
        command += self._project.extra_flags()
        for entry in tomllib.loads(installer.run(command, self._project.directory)).get("packages", []):
            found = self._find({key: entry[key] for key in ("name", "version") if key in entry})
            same_index = (package for package in found if package["source"].get("registry") == entry.get("index"))
            yield next(same_index, found[0]), entry.get("marker", "")

    def _select_for(self, version: str) -> Iterator[tuple[Package, str]]:
        markers = importlib.import_module("pip._vendor.packaging.markers")
        specifiers = importlib.import_module("pip._vendor.packaging.specifiers")
        required = self._lock.get("requires-python", "")
        python = {"python_full_version": version, "python_version": version.rpartition(".")[0]}
        if not specifiers.SpecifierSet(required).contains(version, prereleases=True):
            raise InstallError(f"uv.lock is for Python {required}, but the node has {version}: set `python` or `conda`")
        name = self._root["name"]
        active = [f"group-{len(name)}-{name}-{group}" for group in self._project.default_groups()]
        active += [f"extra-{len(name)}-{name}-{extra}" for extra in self._project.extras]

        def replace_conflict(match: re.Match[str]) -> str:
            return "os_name != ''" if (match[2] in active) == (match[1] == "==") else "os_name == ''"

        def applies(marker: str) -> bool:
            # uv writes the choice between conflicting extras and groups as comparisons with `extra`.
            return bool(markers.Marker(re.sub(r"extra ([=!]=) '(.*?)'", replace_conflict, marker)).evaluate(python))

        return ((package, "") for package in self._needed(applies))

    def _needed(self, applies: Callable[[str], bool] | None) -> list[Package]:
        """Returns the project and its dependencies. `applies`: evaluates a marker; `None` selects all platforms."""
        groups = self._root.get("dev-dependencies", {})
        edges = [{"name": self._root["name"], "extra": self._project.extras}]
        edges += [edge for group in self._project.default_groups() for edge in groups.get(group, [])]
        found: dict[int, Package] = {}
        visited: set[tuple[int, str]] = set()
        while edges:
            edge = edges.pop()
            if applies and "marker" in edge and not applies(edge["marker"]):
                continue
            package = self._find(edge)[0]
            # The node has its own `mosec`, but not the packages of its extras.
            if package["name"] not in RUNTIME_NAMES:
                found[id(package)] = package
            for extra in ["", *edge.get("extra", [])]:
                if (id(package), extra) not in visited:
                    visited.add((id(package), extra))
                    optional = package.get("optional-dependencies", {})
                    edges += optional.get(extra, []) if extra else package.get("dependencies", [])
        return list(found.values())

    def _find(self, reference: Package) -> list[Package]:
        """Returns the packages that match a reference. It has a version and source only if the name is ambiguous."""
        keys = reference.keys() & {"name", "version", "source"}
        found = [item for item in self._packages if all(item.get(key) == reference[key] for key in keys)]
        if not found:
            raise InstallError(f"uv.lock lacks the package {reference['name']}: run `uv lock`")
        return found

    def _check_is_current(self) -> None:
        """Rejects a lock file that is older than the dependencies. `uv sync` would update it, but nodes must agree."""
        locked = self._root.get("metadata", {}).get("requires-dist", [])
        for requirement in self._project.dependencies():
            name = package_name(requirement)
            wanted = _simple_clauses(requirement.partition(";")[0])
            entries = [entry for entry in locked if entry["name"] == name]
            versions = [_simple_clauses(entry.get("specifier", "")) for entry in entries]
            # For other sources, the lock file omits the versions.
            is_from_index = any(entry.keys() <= {"name", "specifier", "marker", "extras", "index"} for entry in entries)
            if not entries or (wanted and is_from_index and wanted not in versions and "@" not in requirement):
                raise InstallError(f"uv.lock lacks the requirement {requirement!r} of pyproject.toml: run `uv lock`")


def _simple_clauses(text: str) -> set[str]:
    """Returns the comparisons with versions that consist of numbers. uv may write other versions in another form."""
    clauses = re.findall(r"([<>=!~]=?)\s*([\w.*+!-]+)", text)
    if not all(re.fullmatch(r"(0|[1-9]\d*)(\.(0|[1-9]\d*))*", version) for _, version in clauses):
        return set()
    return {operator + re.sub(r"(\.0)+$", "", version) for operator, version in clauses}


def _requirement(package: Package) -> str:
    name, source = package["name"], package["source"]
    if "registry" in source:
        return f"{name}=={package['version']}"
    if "git" in source:
        url = urlsplit(source["git"])
        subdirectory = parse_qs(url.query).get("subdirectory", [""])[0]
        return f"{name} @ {git_url(source['git'].partition('#')[0].partition('?')[0], url.fragment, subdirectory)}"
    if "url" in source:
        subdirectory = f"#subdirectory={source['subdirectory']}" if "subdirectory" in source else ""
        return f"{name} @ {source['url']}{subdirectory}"
    if "editable" in source:
        return f'-e "./{source["editable"]}"' if " " in source["editable"] else f"-e ./{source['editable']}"
    path = source.get("path") or source["directory"]
    return str(path) if path.startswith("/") else f"./{path}"


def _hashes(package: Package) -> str:
    """Returns the `--hash` options of a package, or an empty text if a file has no hash that pip accepts."""
    files = [*package.get("wheels", []), *([package["sdist"]] if "sdist" in package else [])]
    hashes = [file.get("hash", "") for file in files]
    if not all(value.startswith(("sha256:", "sha384:", "sha512:")) for value in hashes):
        return ""
    return "".join(f" --hash={value}" for value in hashes)
