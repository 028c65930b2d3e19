"""Checks command lines with the parsers of the programs, and does not run them."""

import functools
import re
import shlex

from docs.tools.pages import Code
from docs.tools.reference import programs

_PROGRAMS = ("mosectl", *programs.DAEMONS)
# Commands whose arguments are another command.
_WRAPPERS = ("sudo", "env", "exec", "if", "!", "then", "do", "until", "while", "watch", "ssh", "kubectl", "docker")
_PLACEHOLDER = re.compile(r"invalid value '[^']*(\b[A-Z][A-Z_]*\b|[$@…]|\.\.\.)[^']*'")


def command_lines(code: Code) -> list[str]:
    """Returns the lines that a reader types, without prompts and output."""
    text = code.text.replace("\\\n", " ")
    if code.language == "console":
        return re.findall(r"(?m)^[\w@-]*[$#] (.+)", text)
    return text.splitlines() if code.language in ("sh", "bash", "shell", "inline") else []


def find_commands(line: str) -> list[tuple[str, ...]]:
    """Returns the calls of our programs in a line, each up to `--`, a pipe or a redirection."""
    if not any(f"{name} " in line for name in _PROGRAMS):
        return []
    lexer = shlex.shlex(re.sub(r" \d>", " >", line), posix=True, punctuation_chars=True)
    lexer.whitespace_split = True
    parts: list[list[str]] = [[]]
    found = []
    for word in lexer:
        if word == "--" or re.fullmatch(r"[();<>|&]+", word):
            parts.append([])
        else:
            parts[-1].append(word)
            found += [each for inner in re.findall(r"\$\((.+)\)", word) for each in find_commands(inner)]
    for words in parts:
        starts = [index for index, word in enumerate(words) if word.rpartition("/")[2] in _PROGRAMS]
        if starts and (starts[0] == 0 or words[0] in _WRAPPERS or "=" in words[0]) and "systemctl" not in words:
            start = starts[-1] if starts[0] else 0
            found.append((words[start].rpartition("/")[2], *words[start + 1 :]))
    return found


@functools.cache
def check_command(words: tuple[str, ...], is_complete: bool) -> str | None:
    """Returns the mistake, if there is one. A sentence may name a command without its arguments."""
    words = tuple(word for word in words if word not in ("...", "…", "COMMAND"))
    # The parser ends at `--help`. The first one may become the value of a flag.
    parsed = programs.run(*words, "--help", "--help", check=False)
    lacks_value = "a value is required" in parsed.stderr or "'--help'" in parsed.stderr.partition("\n")[0]
    if parsed.returncode == 0:
        return _missing_argument(words) if is_complete else None
    if _PLACEHOLDER.search(parsed.stderr) or (lacks_value and not is_complete):
        return _unknown_flag(words)  # The parser has not seen the rest.
    return parsed.stderr.partition("\n")[0]


def _look_up(words: tuple[str, ...]) -> tuple[programs.Command, list[str]]:
    known, name, rest = programs.all_commands(), words[0], []
    for word in words[1:]:
        if word in known[name].subcommands:
            name += f" {word}"
        else:
            rest.append(word.partition("=")[0])
    return known[name], rest


def _unknown_flag(words: tuple[str, ...]) -> str | None:
    command, rest = _look_up(words)
    flags = re.findall(r"--[\w-]+", " ".join(flag.usage for flag in command.flags))
    return next((f"unknown flag {word}" for word in rest if word.startswith("--") and word not in flags), None)


def _missing_argument(words: tuple[str, ...]) -> str | None:
    command, rest = _look_up(words)
    if {"--help", "--version"} & {*rest} or "\n" in command.usage:
        return None
    for flag in command.flags:
        name = flag.usage.split()[0]
        is_given = bool(rest) if name.startswith("<") else name in rest or name.startswith("[")
        if f" {flag.usage}" in command.usage and not flag.variable and not is_given:
            return f"{flag.usage} is missing"
    return None
