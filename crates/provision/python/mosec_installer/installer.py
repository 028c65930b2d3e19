"""Runs pip or uv for one environment."""

import importlib.util
import os
import re
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path

from mosec_installer.credentials import Secrets
from mosec_installer.environment import Environment
from mosec_installer.indexes import NodeIndexes
from mosec_installer.inputs import RUNTIME_NAMES, Inputs, InstallError, package_name
from mosec_installer.steps import run_with_steps

# If an index does not respond, the error must appear before the deployment times out, even after three attempts to
# start a worker. The node's own values take precedence.
_RETRY_LIMITS = {"PIP_RETRIES": "1", "UV_HTTP_RETRIES": "1"}
# pip does this by default. Workers that cannot save bytecode would compile their libraries at each start.
_BYTECODE = {"UV_COMPILE_BYTECODE": "1"}
# The output must be plain and complete, and packages must go into the environment.
_FIXED_VARIABLES = {"PIP_QUIET": "0", "PIP_USER": "0", "NO_COLOR": "1", "UV_NO_WRAP": "1"}
_BUILD_MESSAGE = re.compile(r"^\s*(?:Building (?:wheel|editable) for|Running setup\.py \w+ for|Built) (\S+)", re.M)
# Lines for directories and repositories.
_UNHASHABLE = re.compile(r"(?!.*(--hash|\.whl|\.tar|\.zip))(-e |\./|(\S+ ?@ ?)?git\+)")
_INDEX_OPTION = re.compile("--(extra-|no-)?index|--find-links")
FULL_DISK = re.compile("No space left on device|Disk quota exceeded")


class Installer:
    def __init__(
        self,
        tool: str,
        environment: Environment,
        work: Path,
        cache: Path | None,
        variables: Mapping[str, str],
        secrets: Secrets | None,
    ) -> None:
        """`work`: an empty directory for temporary files. `variables`: those of the service, for builds."""
        self.is_uv = tool == "uv"
        self.environment = environment
        # The directory for requirements files, which may contain credentials.
        self.work = secrets.work if secrets else work
        self._secrets = None if self.is_uv else secrets
        if secrets:
            secrets.replace_node_indexes()
        self.indexes = NodeIndexes(os.environ)
        # Names of the packages that were built from source.
        self.built: set[str] = set()
        self._files = 0
        (work / "tmp").mkdir()
        defaults = _RETRY_LIMITS | _BYTECODE | ({f"{tool.upper()}_CACHE_DIR": str(cache / tool)} if cache else {})
        node = dict(os.environ) | ({} if self.is_uv else self.indexes.for_pip())
        # pip keeps all downloads in TMPDIR until it has installed them, and /tmp is often small.
        self._variables = defaults | node | dict(variables) | _FIXED_VARIABLES | {"TMPDIR": str(work / "tmp")}
        if self._secrets:
            self._variables |= self._secrets.for_pip(self._variables)
        # Builds without isolation find programs such as ninja there.
        self._variables["PATH"] = f"{environment.path}/bin:{os.environ.get('PATH', os.defpath)}"
        if cache is None:
            self._variables |= {"PIP_NO_CACHE_DIR": "1"} if tool == "pip" else {"UV_NO_CACHE": "1"}
        if not self.is_uv and not environment.has_pip():
            self.run([*environment.run_module, "ensurepip"])
        if not self.is_uv and importlib.util.find_spec("pip") is None:
            sys.path.append(str(environment.site))

    def install_inputs(self, inputs: Inputs, directory: Path | None) -> None:
        """Installs the requirements files of `inputs`, with `directory` as the working directory."""
        flags, unhashable = [], []
        has_hashes = any("--hash" in line for lines in inputs.texts.values() for line in lines)
        for name, lines in inputs.texts.items():
            if has_hashes:
                # `uv export` writes such lines among those with hashes, which pip rejects.
                unhashable += [line for line in lines if _UNHASHABLE.match(line)]
                lines = ["" if _UNHASHABLE.match(line) else line for line in lines]
            # In a file, uv ignores these options.
            flags += [line.replace(" ", "=", 1) for line in lines if re.match("--trusted-host |--pre$", line)]
            (self.work / name).parent.mkdir()
            # Without the byte order mark, pip would use the encoding of the locale.
            text = self._to_text(lines)
            (self.work / name).write_text(text, "utf-8" if text.isascii() else "utf-8-sig")
        self.install([*dict.fromkeys(flags), "-r", self.work / next(iter(inputs.texts))], inputs.options, directory)
        if unhashable:
            # Their builds may need packages from the indexes of the files.
            options = [line for lines in inputs.texts.values() for line in lines if _INDEX_OPTION.match(line)]
            self.install(["--no-deps", "-r", self.write(options + unhashable)], inputs.options, directory)

    def install_exactly(
        self, lines: list[str], directory: Path, index: str | None = None, flags: Sequence[str] = ()
    ) -> None:
        """Installs lines without their dependencies. `index`: used instead of the indexes of the node."""
        variables = {}
        if index and self.is_uv:
            # These have precedence over all other settings, unlike an option in the file.
            variables = {"UV_INDEX": index, "UV_DEFAULT_INDEX": index, "UV_INDEX_STRATEGY": "first-index"}
        elif index:
            lines = [f"--index-url {index}", *lines]
        arguments: list[str | Path] = ["--no-deps", *flags, "-r", self.write(lines)]
        self.install(arguments, {"--index-url"} if index else set(), directory, variables)

    def install(
        self,
        arguments: Sequence[str | Path],
        options: set[str],
        directory: Path | None,
        variables: Mapping[str, str] | None = None,
    ) -> None:
        """Runs `pip install`. `options`: names of the options in the requirements."""
        python = self.environment.python
        command: list[str | Path]
        if self.is_uv:
            settings, flags = self.indexes.for_uv(options)
            # An override with a marker that is never true removes a package from all dependencies.
            overrides = self.write([f"{name} ; sys_platform == 'never'" for name in RUNTIME_NAMES])
            command = ["uv", "pip", "install", "--python", python, *flags]
            for path in [str(overrides), *os.environ.get("UV_OVERRIDE", "").split()]:
                command += ["--override", path]
        else:
            settings = {}
            command = [*self.environment.run_module, "pip", "install", "--no-input", "--disable-pip-version-check"]
        self.run([*command, *arguments], directory, settings | dict(variables or {}), "uv" if self.is_uv else "pip")

    def write(self, lines: list[str]) -> Path:
        """Writes a temporary requirements file."""
        self._files += 1
        path = self.work / f"requirements-{self._files}.txt"
        path.write_text(self._to_text(lines), "utf-8")
        return path

    def _to_text(self, lines: list[str]) -> str:
        if secrets := self._secrets:
            lines = [secrets.move_to_netrc(line) if _INDEX_OPTION.match(line) else line for line in lines]
        return "\n".join(lines) + "\n"

    def run(
        self,
        command: Sequence[str | Path],
        directory: Path | None = None,
        variables: Mapping[str, str] | None = None,
        tool: str | None = None,
    ) -> str:
        """Returns the standard output of a program. If it fails, raises an error with its messages.

        `tool`: the installer whose steps are reported.
        """
        result = run_with_steps(command, directory, self._variables | dict(variables or {}), tool)
        output = result.stdout + result.stderr
        self.built.update(map(package_name, _BUILD_MESSAGE.findall(output)))
        if result.returncode == 0:
            return result.stdout
        message = result.stderr.strip() or result.stdout.strip() or f"the installer ended with {result.returncode}"
        message = re.sub(re.escape(str(self.work)) + r"(/\d+)?(/\.\./\d+)*/", "", message)
        # Lists of expected hashes would push the name of the package out of the last lines.
        message = re.sub(r"(?m)((?:^.*\b[0-9a-f]{64}\n){2})(?:^(?!.*Got).*\b[0-9a-f]{64}\n)+", r"\1", message)
        # The agent looks for this text in the last lines.
        full = FULL_DISK.search(output)
        raise InstallError(f"{message}\n{full[0]}" if full else message)
