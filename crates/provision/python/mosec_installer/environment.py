"""Creates a virtual environment on top of the node's interpreter.

Programs in it can also import the packages of that interpreter, such as `mosec`. Its own packages take precedence.
`--system-site-packages` is not enough, because it omits the packages of an interpreter that is in an environment too.
"""

import csv
import importlib.metadata
import importlib.util
import json
import os
import platform
import shlex
import shutil
import subprocess
import sys
import sysconfig
import venv
from collections.abc import Mapping
from pathlib import Path
from typing import NamedTuple

from mosec_installer.inputs import RUNTIME_NAMES, InstallError, package_name

# A version that satisfies the usual requirements for MOSEC, whose interface the node's package has.
_MOSEC_VERSION = "0.9.99"
_INSPECT = """import json, platform, sysconfig as s
print(json.dumps([platform.python_version(), s.get_path('purelib'), not s.get_config_var('Py_GIL_DISABLED')]))"""


class Interpreter(NamedTuple):
    version: str
    site: str
    has_gil: bool = True

    @classmethod
    def inspect(cls, python: Path) -> "Interpreter":
        return cls(*json.loads(_run(python, "-c", _INSPECT).splitlines()[-1]))


class Environment:
    def __init__(self, path: Path, is_foreign: bool) -> None:
        """Opens an environment. `is_foreign`: whether its interpreter differs from the running one."""
        self.path = path
        self.python = path / "bin/python"
        self.is_foreign = is_foreign
        own = Interpreter(platform.python_version(), sysconfig.get_path("purelib", "venv", {"base": str(path)}))
        found = Interpreter.inspect(self.python) if is_foreign else own
        self.version, self.site = found.version, Path(found.site)
        # Keeps the working directory out of `sys.path`. Only Python 3.11 and later have -P.
        self.run_module = [str(self.python), "-I" if is_foreign else "-P", "-m"]

    @classmethod
    def create(cls, path: Path, base: str | None, base_sites: list[str]) -> "Environment":
        """Creates an empty one for `base`, or the running interpreter. `base_sites`: directories with its packages."""
        if base:
            _run(base, "-m", "venv", "--without-pip", str(path))
        else:
            venv.EnvBuilder(symlinks=True).create(path)
        created = cls(path, is_foreign=bool(base))
        # Python executes such files at its start.
        lines = [f"import site; site.addsitedir({site!a})\n" for site in base_sites]
        (created.site / "_mosec_base.pth").write_text("".join(lines))
        return created

    def has_pip(self) -> bool:
        if self.is_foreign:
            return subprocess.run([self.python, "-Ic", "import pip"], capture_output=True).returncode == 0
        return importlib.util.find_spec("pip") is not None

    def installed(self) -> dict[str, importlib.metadata.Distribution]:
        """Returns the environment's own distributions by name."""
        paths = self.site.glob("*.*-info")
        return {package_name(path.name.split("-")[0]): importlib.metadata.Distribution.at(path) for path in paths}

    def declare_runtime(self, versions: Mapping[str, str]) -> None:
        """Records `mosec` as installed, so that pip does not search for it. pip has no option to exclude a package."""
        for name in RUNTIME_NAMES:
            found = next(iter(importlib.metadata.distributions(name=name)), None)
            version = versions.get(name) or (found.version if found else _MOSEC_VERSION)
            info = self.site / f"{name.replace('-', '_')}-{version}.dist-info"
            info.mkdir()
            (info / "METADATA").write_text(f"Metadata-Version: 2.1\nName: {name}\nVersion: {version}\n")
            (info / "RECORD").write_text(f"{info.name}/METADATA,,\n{info.name}/RECORD,,\n")

    def remove_runtime(self) -> None:
        """Removes the records of `declare_runtime`, and any `mosec` that would hide the one of the node."""
        for name, distribution in self.installed().items():
            if name in RUNTIME_NAMES:
                for file in _recorded_files(distribution):
                    (self.site / file).unlink(missing_ok=True)
        for pattern in ("mosec", "mosec-*.*-info", "mosec_cluster-*.*-info"):
            for path in self.site.glob(pattern):
                shutil.rmtree(path)

    def add_base_programs(self, base_sites: list[str]) -> None:
        """Adds the programs of the node's packages, so that they run with the packages of this environment.

        pip skips a requirement that the node's interpreter satisfies, and so does not install its programs.
        """
        own = self.installed()
        for distribution in importlib.metadata.distributions(path=base_sites if self.is_foreign else sys.path):
            if package_name(distribution.metadata["Name"] or "") in own:
                continue
            for entry in distribution.entry_points.select(group="console_scripts"):
                call = f"__import__('importlib').import_module('{entry.module}').{entry.attr}()"
                self._add_script(entry.name, f"if __name__ == '__main__':\n    raise SystemExit({call})\n".encode())
            for file in _recorded_files(distribution):
                if file.startswith("../") and Path(file).parent.name == "bin":
                    self._add_program(Path(os.path.normpath(str(distribution.locate_file(file)))))

    def _add_program(self, original: Path) -> None:
        path = self.path / "bin" / original.name
        if os.path.lexists(path) or not os.access(original, os.R_OK | os.X_OK):
            return
        with original.open("rb") as file:
            first = file.readline(4096)
            if first.startswith(b"#!") and (b"python" in first or os.fsencode(sys.executable) in first):
                self._add_script(original.name, file.read())
            else:
                path.symlink_to(original)

    def _add_script(self, name: str, code: bytes) -> None:
        path = self.path / "bin" / name
        if "/" not in name and not os.path.lexists(path):
            start = f"#!{self.python}\n"
            if len(start) > 127 or " " in start:
                # The kernel cannot run this line. So a shell starts Python, which takes the command for a string.
                start = f"#!/bin/sh\n'''exec' {shlex.quote(str(self.python))} \"$0\" \"$@\" # '''\n"
            path.write_bytes(os.fsencode(start) + code)
            path.chmod(0o755)


def _run(python: str | Path, *arguments: str) -> str:
    result = subprocess.run([python, "-I", *arguments], capture_output=True, errors="replace")
    if result.returncode:
        raise InstallError(f"{python} has failed: {result.stdout}{result.stderr}")
    return result.stdout


def _recorded_files(distribution: importlib.metadata.Distribution) -> list[str]:
    """Returns the paths of a distribution's files. `Distribution.files` is slow, because it looks for each."""
    return [row[0] for row in csv.reader((distribution.read_text("RECORD") or "").splitlines()) if row]
