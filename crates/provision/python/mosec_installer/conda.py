"""Creates a conda environment with micromamba, and activates it before each start of a process (ADR 85).

`crates/types/src/spec/conda.rs` defines the lines that describe one.
"""

import contextlib
import fcntl
import importlib.util
import json
import os
import platform
import re
import shutil
import subprocess
import sys
from pathlib import Path
from typing import Any

from mosec_installer.environment import Interpreter
from mosec_installer.indexes import named_authorities
from mosec_installer.inputs import RUNTIME_NAMES, Inputs, InstallError, package_name, read_text
from mosec_installer.installer import FULL_DISK
from mosec_installer.steps import report, run_with_steps

_SYSTEM = "osx" if sys.platform == "darwin" else "linux"
_PLATFORM = f"{_SYSTEM}-" + platform.machine().replace("x86_64", "64")
_MISSING = (
    "micromamba is not on the PATH of the agent: install it on this node with `sudo curl -fL -o "
    "/usr/local/bin/micromamba https://github.com/mamba-org/micromamba-releases/releases/download/2.9.0-0/"
    f"micromamba-{_PLATFORM} && sudo chmod 755 /usr/local/bin/micromamba`"
)
# The agent keeps the last 12 lines of an error, but the solver begins with the cause.
_MAX_ERROR_LINES = 10
# The certificate authorities of Debian, Fedora, SUSE, and Alpine and macOS.
_SYSTEM_AUTHORITIES = (
    "/etc/ssl/certs/ca-certificates.crt",
    "/etc/pki/tls/certs/ca-bundle.crt",
    "/etc/ssl/ca-bundle.pem",
    "/etc/ssl/cert.pem",
)
_CERTIFICATE = re.compile(rb"-----BEGIN [A-Z ]*CERTIFICATE-----[^-]+-----END [A-Z ]*CERTIFICATE-----")
# The arguments are the prefix and an interpreter. Scripts may change them, or print something.
_ACTIVATE = """
_prefix=$1 _python=$2
for _script in "$_prefix"/etc/conda/activate.d/*.sh; do [ ! -f "$_script" ] || . "$_script" >&2; done
exec "$_python" -ISc 'import json, os; print(json.dumps(dict(os.environ)))'
"""


def read_lock(lines: list[str], inputs: Inputs) -> list[str]:
    """Returns the URLs in the lock file, if the lines name one."""
    files = [inputs.add_path(name, inputs.root) for name in _values(lines, "--file ")]
    found = (line.strip() for file in files for line in read_text(file).splitlines())
    return [line for line in found if line and not line.startswith(("#", "@"))]


def create(prefix: Path, lines: list[str], urls: list[str], work: Path, cache: Path | None) -> None:
    """Installs the `urls` of a lock file, or else the `lines`. `work`: a temporary directory."""
    if not shutil.which("micromamba"):
        raise InstallError(_MISSING)
    lines = [line.removesuffix(f" # [{_SYSTEM}]") for line in lines]
    lines = [line for line in lines if not line.endswith((" # [linux]", " # [osx]"))]
    root = (cache or work) / "conda"
    root.mkdir(exist_ok=True)
    variables = os.environ | {"XDG_CACHE_HOME": str(work), "NO_COLOR": "1"}

    def run(*arguments: str) -> str:
        command = ["micromamba", *arguments, "--log-level=error"]
        result = run_with_steps(command, work, variables, "micromamba" if arguments[0] == "create" else None)
        if result.returncode:
            raise InstallError(_explain(result.stderr or f"micromamba ended with {result.returncode}", lines))
        return result.stdout

    settings = _copy_settings(run("config", "sources"), work)
    arguments = [f"--rc-file={path}" for path in settings] or ["--no-rc"]
    config = json.loads(run("config", "list", "--json"))
    arguments += _authority_arguments(config, work)
    if urls:
        arguments += _lock_arguments(urls, _find_mirrors(config, settings), work)
    else:
        arguments += _solver_arguments(lines)
    variables = {name: value for name, value in variables.items() if name not in ("CONDARC", "MAMBARC")}
    # micromamba registers each prefix in its home, and that of the agent may be read-only.
    (work / ".netrc").symlink_to(os.path.expanduser("~/.netrc"))
    variables |= {"HOME": str(work), "MAMBA_ROOT_PREFIX": str(root), "CONDA_PKGS_DIRS": str(root / "pkgs")}
    # The agent may remove the cache before the environment.
    arguments += ["--no-always-softlink", "--no-allow-softlinks"]
    report("waiting for other installations")
    with (root / "lock").open("w") as lock:
        # One installation could remove a package that it takes for incomplete, while another extracts it.
        fcntl.flock(lock, fcntl.LOCK_EX)
        run("create", "--yes", f"--prefix={prefix}", "--override-channels", *arguments)
    # If the disk fills while micromamba writes the prefix into files, it cuts them off and reports success.
    (work / "space").write_bytes(os.urandom(1 << 20))


def _copy_settings(listing: str, work: Path) -> list[Path]:
    """Copies the node's files without their caches, in which another pipeline could have changed a package."""
    copies = []
    for number, name in enumerate(re.findall(r"(?m)^([/~].*?)(?: \(invalid\))?$", listing)):
        copies.append(work / f"condarc-{number}.yml")
        text = read_text(Path(name).expanduser())
        copies[-1].write_text(re.sub(r"\b(pkgs_dirs|quiet|json)(?=\W*:)", r"unused_\1", text), "utf-8")
    return copies


def _authority_arguments(config: dict[str, Any], work: Path) -> list[str]:
    """Lets micromamba trust the authorities of the other installers, unless its own settings name some.

    It reads none of their variables. It takes a single file, which must also have the authorities of public channels.
    """
    named = _read_certificates(named_authorities(os.environ))
    has_own_setting = config.get("ssl_verify", "<system>") not in ("<system>", "true", True) or "cacert_path" in config
    if has_own_setting or not named:
        return []
    certificates = named + _read_certificates([Path(name) for name in _SYSTEM_AUTHORITIES])
    (work / "authorities.pem").write_bytes(b"\n".join([*dict.fromkeys(certificates), b""]))
    return [f"--ssl-verify={work / 'authorities.pem'}"]


def _read_certificates(paths: list[Path]) -> list[bytes]:
    """Returns the certificates in those files and directories that can be read."""
    certificates = []
    for path in paths:
        # OpenSSL reads only the files of a directory that are named after a hash.
        for file in sorted(path.glob("*.[0-9]")) if os.path.isdir(path) else [path]:
            with contextlib.suppress(OSError):
                certificates += _CERTIFICATE.findall(file.read_bytes())
    return certificates


def _find_mirrors(config: dict[str, Any], settings: list[Path]) -> dict[str, str]:
    """Returns the URL for each channel that the node redirects. micromamba does not use them for a lock file."""
    texts = "\n".join(map(read_text, settings))

    def with_password(url: str) -> str:
        written = re.search(r"\S+?".join(map(re.escape, re.split(r"\*+", url))), texts)
        return (written[0] if written else url).rstrip("/")

    alias = config.get("channel_alias")
    mirrors = {name: with_password(urls[0]) for name, urls in config.get("mirrored_channels", {}).items() if urls}
    return ({"conda-forge": f"{with_password(alias)}/conda-forge"} if alias else {}) | mirrors


def _values(lines: list[str], option: str) -> list[str]:
    return [line.removeprefix(option) for line in lines if line.startswith(option)]


def _solver_arguments(lines: list[str]) -> list[str]:
    channels = _values(lines, "--channel ")
    channels += [] if "nodefaults" in channels else ["conda-forge"]
    channels = [name for name in dict.fromkeys(channels) if name not in ("defaults", "nodefaults")] or ["conda-forge"]
    specs = {line: package_name(line.split("::")[-1]) for line in lines if line != "python" and line[0] != "-"}
    if "python" not in specs.values():
        specs[f"python=3.{sys.version_info.minor}"] = "python"
    return [f"--channel={name}" for name in channels] + [line for line in specs if specs[line] not in RUNTIME_NAMES]


def _lock_arguments(urls: list[str], mirrors: dict[str, str], work: Path) -> list[str]:
    for url in urls:
        # micromamba would install it.
        found = re.search(r"/((?:linux|osx|win)-\w+)/([^/#]+)(#|$)", url)
        if found and found[1] != _PLATFORM:
            raise InstallError(f"the lock file has {found[2]} for {found[1]}: lock it for this node's {_PLATFORM}")
    urls = [re.sub(r"^https?://[^/]+/([^/]+)", lambda start: mirrors.get(start[1], start[0]), url) for url in urls]
    (work / "lock.txt").write_text("\n".join(["@EXPLICIT", *urls, ""]), "utf-8")
    return ["--channel=conda-forge", "--file=lock.txt"]


def _explain(output: str, lines: list[str]) -> str:
    # The advice after this text is about a cache that users cannot reach.
    cause = output.partition("If you run into this error")[0]
    messages = (re.sub(r"^\w+ +libmamba ", "", line) for line in cause.splitlines() if line.strip())
    shown = list(dict.fromkeys(messages))[:_MAX_ERROR_LINES]
    if "Could not solve" in output and any(re.fullmatch(r"[^=]+=[\w.]+=\w+", line) for line in lines):
        shown.append(
            "builds differ between channels and systems: write the file with `conda env export --from-history`"
        )
    # micromamba omits the reason if it cannot extract a package.
    if "Write failed" in output:
        return "cannot extract a package: No space left on device"
    return "\n".join(shown + FULL_DISK.findall(output)[:1])


def activate(prefix: Path, has_workers: bool) -> dict[str, Any]:
    """Returns an `Activated` of `code/installer.rs`."""
    python = Interpreter.inspect(prefix / "bin/python")
    minor = int(python.version.split(".")[1])
    if minor >= 11 and python.has_gil:
        _link_runtime(Path(python.site))
    elif has_workers:
        found = python.version + ("" if python.has_gil else " without the GIL")
        raise InstallError(f"workers need Python 3.11 or later with the GIL, found {found}: add python-gil to `conda`")
    variables = {name: value.replace(str(prefix), "\0") for name, value in activation_variables(prefix).items()}
    return {"python_minor": minor, "variables": variables}


def activation_variables(prefix: Path) -> dict[str, str]:
    """Returns the variables that `conda activate` would change. Needs no micromamba."""
    variables = os.environ | {"CONDA_PREFIX": str(prefix), "PATH": f"{prefix}/bin:{os.environ.get('PATH', os.defpath)}"}
    # The node's packages may be built for another Python.
    variables |= {"PYTHONNOUSERSITE": "1", "PYTHONPATH": "", "PYTHONHOME": ""}
    for file in sorted(prefix.glob("etc/conda/env_vars.d/*.json")):
        variables |= json.loads(file.read_bytes())
    shell = shutil.which("bash", path=f"{variables['PATH']}:{os.defpath}") or "/bin/sh"
    command = [shell, "-c", _ACTIVATE, shell, str(prefix), sys.executable]
    result = subprocess.run(command, cwd=prefix, env=variables, capture_output=True, errors="replace")
    if result.returncode or not result.stdout:
        raise InstallError(f"{result.stderr}\na script in etc/conda/activate.d has failed: replace its package")
    changed = json.loads(result.stdout).items() - os.environ.items()
    return {name: value for name, value in changed if not re.fullmatch("_|SHLVL|(OLD)?PWD|CONDA_BACKUP_.*", name)}


def _link_runtime(site: Path) -> None:
    """Links the node's `mosec`, which may have moved since the last start. Other replicas do this at the same time."""
    package = importlib.util.find_spec("mosec")
    if not package or not package.origin:
        raise InstallError(f"{sys.executable} has no package mosec: install mosec-cluster for the Python of the agent")
    metadata = [info for directory in sys.path for info in Path(directory).glob("mosec_cluster-*.dist-info")]
    for name, target in zip(
        ("mosec", "mosec_cluster.dist-info"), [Path(package.origin).parent, *metadata], strict=False
    ):
        if (site / name).resolve() != target.resolve():
            link = site / f".{os.urandom(8).hex()}"
            link.symlink_to(target)
            link.replace(site / name)
