"""Decides whether an argument such as `--name` abbreviates an option of the server or belongs to the user's program."""

import contextlib
import os
import re
import sys
from collections.abc import Callable, Collection, Iterator, Sequence


class AmbiguousError(Exception):
    """An abbreviation fits several options."""


def expand(argv: Sequence[str], options: Collection[str], is_valid: Callable[[list[str]], bool]) -> list[str]:
    """Returns the arguments with the full names of the server's options.

    An abbreviation is left unchanged if the program's code defines it, or if `is_valid` rejects it. `is_valid` gets the
    argument with its full name, and the value after it.
    """
    expanded = list(argv)
    for index, argument in enumerate(argv):
        if argument == "--":
            break
        name, equals, value = argument.partition("=")
        fitting = [option for option in options if option.startswith(name)]
        if not name.startswith("--") or name in options or not fitting or _is_in_program(name):
            continue
        if len(fitting) > 1:
            raise AmbiguousError(f"ambiguous option: {argument} could match {', '.join(fitting)}")
        full = f"{fitting[0]}{equals}{value}"
        following = [value for value in argv[index + 1 : index + 2] if not value.startswith("--")]
        if is_valid([full, *following]):
            expanded[index] = full
    return expanded


def _is_in_program(flag: str) -> bool:
    """Returns whether the program's code defines the flag in the way of argparse, click or Abseil."""
    name = re.escape(flag.removeprefix("--"))
    definition = re.compile(rf"""(?:add_argument|[Oo]ption)\([^()]*["'/]--{name}["'/]|DEFINE_\w+\(\s*["']{name}["']""")
    return any(definition.search(code) for code in _program_files())


def _program_files() -> Iterator[str]:
    """Yields the content of the main module, and of imported modules below its directory that are not installed."""
    main = getattr(sys.modules["__main__"], "__file__", None)
    if main is None:
        return
    directory = os.path.join(os.path.dirname(main), "")
    for module in list(sys.modules.values()):
        # `getattr` would load lazy modules.
        with contextlib.suppress(AttributeError, OSError):
            path = object.__getattribute__(module, "__file__")
            if path.startswith(directory) and "site-packages" not in path.removeprefix(directory):
                with open(path, encoding="utf-8", errors="replace") as file:
                    yield file.read()
