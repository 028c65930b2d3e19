"""Reads commands, flags, variables and manifest keys from the help and the schema of a build."""

import json
import re
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

from kit import Sandbox

PROGRAMS = ["mosectl", "mosec-control-plane", "mosec-node-agent", "mosec-gateway"]
_FLAG = re.compile(r"^ {2,6}(?:(-\w), )?(--[\w-]+)( <)?", re.MULTILINE)


def help_pages(sandbox: Sandbox) -> dict[str, str]:
    """Returns the help of each command that the help of its parent lists."""
    pages: dict[str, str] = {}
    level = PROGRAMS
    with ThreadPoolExecutor(4) as pool:
        while level:
            texts = pool.map(lambda command: sandbox.run(*command.split(), "--help").stdout, level)
            pages |= zip(level, texts, strict=True)
            level = [f"{command} {name}" for command in level for name in _subcommands(pages[command])]
    return pages


def _subcommands(page: str) -> list[str]:
    section = re.search(r"^Commands:\n((?:.+\n?)+)", page, re.MULTILINE)
    return [name for name in re.findall(r"^  (\S+)", section[1] if section else "", re.MULTILINE) if name != "help"]


def flags(page: str) -> dict[str, dict[str, Any]]:
    """Returns each flag of a help page, with its variable and whether it takes a value."""
    found = {}
    matches = list(_FLAG.finditer(page))
    for match, end in zip(matches, [match.start() for match in matches[1:]] + [len(page)], strict=True):
        short, long, takes_value = match.groups()
        variable = re.search(r"\[env:\s+(\w+)", page[match.end() : end])
        found[long] = {"takes_value": bool(takes_value)} | ({"variable": variable[1]} if variable else {})
        if short:
            found[short] = {"takes_value": bool(takes_value)}
    return found


def manifest_keys(sandbox: Sandbox) -> list[str]:
    """Returns the keys of the schema as paths, such as `stages[].name`."""
    schema = json.loads(sandbox.run("mosectl", "schema").stdout)

    def walk(node: dict[str, Any], path: str) -> Iterator[str]:
        if "$ref" in node:
            yield from walk(schema["$defs"][node["$ref"].rpartition("/")[2]], path)
        for choice in node.get("oneOf", []) + node.get("anyOf", []) + node.get("allOf", []):
            yield from walk(choice, path)
        if "items" in node:
            yield from walk(node["items"], f"{path}[]")
        for key, child in node.get("properties", {}).items():
            yield (child_path := f"{path}.{key}" if path else key)
            yield from walk(child, child_path)

    return sorted(set(walk(schema, "")))
