"""Describes commands and their flags."""

import re
from collections.abc import Iterable, Mapping

from .programs import Command, Flag
from .text import names, sentences, table

_NOTE = re.compile(r"\[(default|possible values|alias(?:es)?): ([^\]]*)\]\.?")


def render(commands: Mapping[str, Command], program: str) -> str:
    """Returns a section for the program and for each of its commands. These omit the flags of the program itself."""
    common = {(flag.usage, flag.text.strip().partition("\n")[0]) for flag in commands[program].flags}
    blocks = []
    for name, command in commands.items():
        if name.split()[0] != program:
            continue
        flags = [flag for flag in command.flags if name == program or not _is_among(flag, common)]
        blocks += [f"{'#' * max(2, len(name.split()))} {name}", *map(sentences, command.about.split("\n\n"))]
        blocks += [f"```text\n{command.usage}\n```", flag_table(flags), _list_subcommands(commands, name)]
        if command.examples:
            blocks += ["Examples:", f"```text\n{command.examples}\n```"]
    return "\n\n".join(filter(None, blocks))


def _is_among(flag: Flag, common: set[tuple[str, str]]) -> bool:
    summary = flag.text.strip().partition("\n")[0].strip()
    return any(usage == flag.usage and text.startswith(summary) for usage, text in common)


def _list_subcommands(commands: Mapping[str, Command], parent: str) -> str:
    children = [f"{parent} {name}" for name in commands[parent].subcommands]
    summaries = {name: sentences(commands[name].about.partition("\n")[0]) for name in children}
    return "\n".join(f"- [`{name}`](#{name.replace(' ', '-')}): {text}" for name, text in summaries.items())


def flag_table(flags: Iterable[Flag]) -> str:
    rows = [(f"`{flag.usage}`", _describe(flag)) for flag in flags if not flag.usage.endswith("--help")]
    return table(("Argument", "Meaning"), rows) if rows else ""


def _describe(flag: Flag) -> str:
    text = re.sub(r"(?m)^ +- (\S+):", r"`\1`:", _NOTE.sub(_note, flag.text).replace("Possible values:\n", ""))
    lines = [*text.splitlines(), f"Variable: {flag.variable}" if flag.variable else ""]
    text = " ".join(filter(None, map(sentences, lines)))
    return re.sub(r"docs/reference/(\S+\.md)", r"[\1](\1)", text[:1].upper() + text[1:])


def _note(match: re.Match[str]) -> str:
    values = match[2].split(", ")
    is_prose = any(" " in value or "`" in value for value in values)
    return f"\n{match[1].capitalize()}: {match[2] if is_prose else names(values)}\n"
