"""Lists environment variables."""

import re
from collections import defaultdict
from collections.abc import Mapping

from ..pages import ROOT
from .programs import Command
from .text import names, table


def of_flags(commands: Mapping[str, Command]) -> str:
    """Returns the variables that stand for flags, with links to the commands that read them."""
    readers = defaultdict(list)
    for name, command in commands.items():
        for flag in command.flags:
            if flag.variable:
                readers[flag.variable, re.findall(r"--[\w-]+|$", flag.usage)[0] or flag.usage].append(name)
    rows = [(f"`{variable}`", f"`{flag}`", _links(each)) for (variable, flag), each in sorted(readers.items())]
    return table(("Variable", "Flag", "Programs"), rows)


def _links(commands: list[str]) -> str:
    if sum(name.startswith("mosectl") for name in commands) > 3:
        commands = list(dict.fromkeys(name.split()[0] for name in commands))
    pages = {name: "commands.md" if name.startswith("mosectl") else "daemons.md" for name in commands}
    return ", ".join(f"[{name}]({page}#{name.replace(' ', '-')})" for name, page in pages.items())


def inherited() -> str:
    """Returns the variables that agents pass on. No command prints them, so they come from the source."""
    source = (ROOT / "crates/provision/src/inherited_env.rs").read_text()
    lists = dict(re.findall(r"const (\w+): &\[&str\] = &\[(.*?)\];", source, re.DOTALL))
    groups = re.findall(r"// (.+)\n([^/]+)", lists["WORKERS"])
    groups.append(("Only for the installation of packages, because they may contain passwords", lists["INSTALLERS"]))
    return table(("Purpose", "Variables"), [(purpose, names(re.findall('"(.+?)"', each))) for purpose, each in groups])
