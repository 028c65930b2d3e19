"""Uses the secrets of a stage for package indexes."""

import os
import re
from collections.abc import Iterable, Mapping
from pathlib import Path
from urllib.parse import unquote

from mosec_installer.indexes import without_names
from mosec_installer.inputs import VARIABLE

_MAIN_INDEX = ("PIP_INDEX_URL", "UV_DEFAULT_INDEX", "UV_INDEX_URL")
_EXTRA_INDEXES = ("PIP_EXTRA_INDEX_URL", "UV_INDEX", "UV_EXTRA_INDEX_URL")
_PIP_URLS = ("PIP_INDEX_URL", "PIP_EXTRA_INDEX_URL", "PIP_FIND_LINKS")
_PIP_LOGS = ("PIP_LOG", "PIP_LOG_FILE", "PIP_LOCAL_LOG")
_URL_WITH_CREDENTIALS = re.compile(r"(https?://)([^/\s]+)@([\w.-]+)")


class Secrets:
    def __init__(self, names: Iterable[str], directory: str) -> None:
        """`names`: environment variables with secrets. `directory`: a private one, which the agent removes."""
        self._values = {name: os.environ[name] for name in names}
        # No secret can have this name.
        self.work = Path(directory, ".work")
        self.work.mkdir()
        self._netrc = self.work / "netrc"
        self._logins: dict[str, tuple[str, str]] = {}
        existing = os.path.expanduser(os.environ.get("NETRC") or "~/.netrc")
        self._netrc.write_bytes(Path(existing).read_bytes() if os.access(existing, os.R_OK) else b"")

    def replace_node_indexes(self) -> None:
        """Changes the variables of this process, so that both installers use the indexes in the secrets."""
        if main := [self._values[name] for name in _MAIN_INDEX if name in self._values]:
            for name in set(_MAIN_INDEX).difference(self._values):
                os.environ.pop(name, None)
            os.environ["PIP_INDEX_URL"] = without_names(main[0])
        if extras := [self._values[name] for name in _EXTRA_INDEXES if name in self._values]:
            os.environ["PIP_EXTRA_INDEX_URL"] = os.environ["UV_EXTRA_INDEX_URL"] = without_names(" ".join(extras))

    def for_pip(self, variables: Mapping[str, str]) -> dict[str, str]:
        """Returns the changes to pip's variables that keep secrets out of its arguments and log files."""
        urls = {name: self.move_to_netrc(variables[name]) for name in _PIP_URLS if name in variables}
        return urls | {name: os.devnull for name in _PIP_LOGS if name in variables} | {"NETRC": str(self._netrc)}

    def move_to_netrc(self, text: str) -> str:
        """Removes the secret credentials from the URLs in a text, and gives them to pip in a file.

        To get the requirements of a build, pip starts itself with the URLs of all indexes as arguments, which every
        user of the host can read.
        """
        text = VARIABLE.sub(lambda match: self._values.get(match[1], match[0]), text)
        return _URL_WITH_CREDENTIALS.sub(self._move_login, text)

    def _move_login(self, url: re.Match[str]) -> str:
        scheme, credentials, host = url[1], url[2], url[3].lower()
        user, _, password = map(unquote, credentials.partition(":"))
        values = self._values.values()
        if not any(url[0] in value or value in credentials or value in (user, password) for value in values):
            return url[0]
        # The file has one login for each host, whatever the port and the path are.
        if self._logins.setdefault(host, (user, password)) != (user, password):
            return url[0]
        user, password = (re.sub(r'["\\]', r"\\\g<0>", word) for word in (user, password))
        with self._netrc.open("a", encoding="utf-8") as file:
            file.write(f'\n\nmachine {host} login "{user}" password "{password}"\n')
        return scheme + host
