"""Reads the commands and flags of the installed programs from their help."""

import functools
import re
import subprocess
import sysconfig
import textwrap
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

DIRECTORY = Path(sysconfig.get_path("scripts"))
DAEMONS = ("mosec-gateway", "mosec-node-agent", "mosec-control-plane")
SCRIPT = "python server.py"
# With these, argparse wraps no lines, and `mosectl` finds no cluster.
_VARIABLES = {"COLUMNS": "1000", "HOME": "/nonexistent", "XDG_RUNTIME_DIR": "/nonexistent"}
# Entries have an indent of two columns, or of six if they lack a short flag. Their texts have more.
_ENTRY = re.compile(r"(?m)^ {2,6}([-<\[].*?)(?:  |$)(.*(?:\n+ {8,}.*)*)")


class Flag(NamedTuple):
    """A flag or a positional argument."""

    usage: str
    text: str
    variable: str


class Command(NamedTuple):
    about: str
    usage: str
    flags: list[Flag]
    subcommands: list[str]
    examples: str


def run(program: str, *arguments: str, check: bool = True) -> subprocess.CompletedProcess[str]:
    """Runs a program without the variables and the terminal of the user, because they would change its help."""
    command = [str(DIRECTORY / program), *arguments]
    return subprocess.run(command, env=_VARIABLES, input="", capture_output=True, text=True, check=check)


@functools.cache
def all_commands() -> dict[str, Command]:
    """Returns the commands by their full names, in the order of the help."""
    commands = {name: command for program in ("mosectl", *DAEMONS) for name, command in _walk(program)}
    return commands | {SCRIPT: _parse(run("python", "-c", "import mosec; mosec.Server()", "--help").stdout)}


def _walk(name: str) -> Iterator[tuple[str, Command]]:
    command = _parse(run(*name.split(), "--help").stdout)
    yield name, command
    for subcommand in command.subcommands:
        yield from _walk(f"{name} {subcommand}")


def _parse(page: str) -> Command:
    page, *examples = re.split(r"\nExamples?:\n", page)
    about, _, rest = page.partition("\n\nUsage: ")
    subcommands = re.findall(r"(?m)^  (?!help )(\S+)", page.partition("\nCommands:\n")[2].partition("\n\n")[0])
    flags = [_flag(usage, text) for usage, text in _ENTRY.findall(page)]
    usage = re.sub(r"\n +", "\n", rest.partition("\n\n")[0])
    notes = [text for text in rest.split("\n\n")[1:] if re.match(r"\S", text) and not re.match(r".*:\n +\S", text)]
    about = "\n\n".join([about, *notes])
    return Command(about, usage, flags, subcommands, textwrap.dedent("".join(examples)).strip())


def _flag(usage: str, text: str) -> Flag:
    variable = re.search(r"\[env: (\w+).*?\]", text)
    return Flag(usage, text.replace(variable[0], ""), variable[1]) if variable else Flag(usage, text, "")
