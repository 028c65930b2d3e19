"""Finds the logins of this host for a registry of images, in the same places as Docker and Podman."""

import base64
import json
import os
import subprocess
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from mosec_downloader.errors import DownloadError

DEFAULT_REGISTRY = "docker.io"
# The name under which Docker stores the login for the default registry.
_DEFAULT_LOGIN_KEY = "https://index.docker.io/v1/"
_DEFAULT_ALIASES = ("index.docker.io", "registry-1.docker.io")
# In place of a user, this means that the password is an OAuth refresh token.
_TOKEN_USER = "<token>"
# Seconds. A helper may ask its user to unlock a keychain.
_HELPER_TIMEOUT = 60


class MalformedLoginError(DownloadError):
    """The text already says how to write the login."""


@dataclass(frozen=True)
class Login:
    #: The variable, file or program that has provided it.
    origin: str
    user: str = field(repr=False)
    password: str = field(repr=False)

    @property
    def is_refresh_token(self) -> bool:
        return self.user == _TOKEN_USER

    @property
    def encoded(self) -> str:
        return base64.b64encode(os.fsencode(f"{self.user}:{self.password}")).decode()


def canonical(registry: str) -> str:
    return DEFAULT_REGISTRY if registry.lower() in _DEFAULT_ALIASES else registry.lower()


def find_logins(
    registry: str, path: str, variable: str | None, reads_files: bool, problems: list[str]
) -> Iterator[Login]:
    """Yields the login in `variable` if that is set, and otherwise those of this host. Adds to `problems`."""
    if variable and (value := os.environ.get(variable)):
        user, colon, password = value.strip().partition(":")
        if not colon:
            raise MalformedLoginError(f"expected USER:PASSWORD in {variable}, found no colon")
        yield Login(variable, user, password)
        return
    for file in _config_files() if reads_files else ():
        try:
            config = json.loads(file.read_bytes().strip() or "{}")
            login = _from_helper(config, registry, problems) or _from_entries(config, registry, path, file)
        except FileNotFoundError:
            continue
        except OSError as error:
            problems.append(f"cannot read {file}: {error.strerror}")
        except (ValueError, TypeError, AttributeError):
            # The text of the error may quote a password.
            problems.append(f"{file} is not a valid file of logins")
        else:
            if login:
                yield login


def _config_files() -> list[Path]:
    def directory(variable: str, default: str) -> Path:
        return Path(os.environ.get(variable) or os.path.expanduser(default))

    docker = directory("DOCKER_CONFIG", "~/.docker") / "config.json"
    if chosen := os.environ.get("REGISTRY_AUTH_FILE"):
        return [Path(chosen), docker]
    runtime = os.environ.get("XDG_RUNTIME_DIR")
    podman = Path(f"{runtime}/containers" if runtime else f"/run/containers/{os.getuid()}")
    return [docker, podman / "auth.json", directory("XDG_CONFIG_HOME", "~/.config") / "containers/auth.json"]


def _from_helper(config: Any, registry: str, problems: list[str]) -> Login | None:
    helpers = {_scope_of(key): name for key, name in (config.get("credHelpers") or {}).items()}
    if not (name := helpers.get(registry, config.get("credsStore"))):
        return None
    program = f"docker-credential-{name}"
    key = _DEFAULT_LOGIN_KEY if registry == DEFAULT_REGISTRY else registry
    try:
        result = subprocess.run([program, "get"], input=key.encode(), capture_output=True, timeout=_HELPER_TIMEOUT)
        if result.returncode == 0:
            found = json.loads(result.stdout)
            return Login(program, str(found["Username"]), str(found["Secret"])) if found["Secret"] else None
        if b"credentials not found" not in result.stdout:
            problems.append(f"`{program} get` has exited with {result.returncode}")
    except OSError as error:
        problems.append(f"cannot start {program}: {error.strerror}")
    except (subprocess.TimeoutExpired, ValueError, TypeError, KeyError):
        problems.append(f"`{program} get` has returned no login")
    return None


def _from_entries(config: Any, registry: str, path: str, file: Path) -> Login | None:
    # An entry is empty if a helper has its login.
    entries = {_scope_of(key): entry for key, entry in (config.get("auths") or {}).items() if entry}
    # Podman also has logins for parts of a registry, of which the narrowest applies.
    scopes = [scope for scope in entries if f"{registry}/{path}/".startswith(f"{scope}/")]
    if not scopes:
        return None
    entry = entries[max(scopes, key=len)]
    user, password = entry.get("username", ""), entry.get("password", "")
    if token := entry.get("identitytoken"):
        user, password = _TOKEN_USER, token
    elif encoded := entry.get("auth"):
        user, _, password = os.fsdecode(base64.b64decode(encoded)).partition(":")
    return Login(str(file), str(user), str(password)) if password else None


def _scope_of(key: str) -> str:
    """Returns `REGISTRY[/PATH]`. If the key is a URL, its path is only the version of the API."""
    scheme, _, rest = key.rpartition("://")
    registry, _, path = rest.partition("/")
    return canonical(registry) if scheme else f"{canonical(registry)}/{path}".rstrip("/")
