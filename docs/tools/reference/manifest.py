"""Describes the keys of a manifest, from its JSON Schema."""

import json
from collections import defaultdict
from collections.abc import Iterator
from typing import Any

from .text import names, sentences, table

Schema = dict[str, Any]
# Maps with a table of their own. The keys of other maps follow their parent, as in `canary.weight`.
_TABLES = ("stages", "routes", "rollout", "spread", "model_files")
_TYPES = {"count": "number", "flag": "boolean", "texts": "map", "spread": "map", "object": "map", "array": "list"}


def tables(schema: Schema) -> dict[str, str]:
    """Returns the tables by name. Keys that need `engine` are in the table `engines`."""
    rows: dict[str, dict[str, tuple[str, ...]]] = defaultdict(dict)

    def add(node: Schema, section: str, prefix: str) -> None:
        maps = list(_maps(node, schema["$defs"]))
        for parent in maps:
            required = parent.get("required", []) if len(maps) == 1 else []
            for name in dict.fromkeys([*required, *sorted(parent["properties"])]):
                key, path = parent["properties"][name], prefix + name
                needs = parent.get("dependentRequired", {}).get(name, [])
                is_for_engines = name in parent.get("dependentSchemas", {}) or needs == ["image"]
                place = "engines" if is_for_engines else section
                default = "required" if name in required else _default(key)
                rows[place][path] = (f"`{path}`", _either(_types(key)), default, _meaning(path, key, needs))
                add(key, *((name, "") if name in _TABLES else (section, f"{path}.")))

    add(schema, "pipeline", "")
    return {name: table(("Key", "Type", "Default", "Meaning"), each.values()) for name, each in rows.items()}


def _choices(node: Schema) -> list[Schema]:
    return [*node.get("oneOf", []), *node.get("anyOf", [])]


def _maps(node: Schema, definitions: Schema) -> Iterator[Schema]:
    """Yields the maps with fixed keys that a value or its items may be."""
    node = definitions[node["$ref"].rpartition("/")[2]] if "$ref" in node else node
    if "properties" in node:
        yield node
    elif "items" in node:
        yield from _maps(node["items"], definitions)
    else:
        found = [each for choice in _choices(node) for each in _maps(choice, definitions)]
        yield from (each for index, each in enumerate(found) if each not in found[:index])


def _types(key: Schema) -> list[str]:
    choices = _choices(key)
    if choices and "enum" in choices[0]:  # The other choice has further spellings.
        return [f"`{word}`" for word in choices[0]["enum"]]
    if choices:
        return list(dict.fromkeys(name for choice in choices for name in _types(choice)))
    kinds = key.get("type") or key["$ref"].rpartition("/")[2]
    kinds = ["number"] if "number" in kinds else [kinds] if isinstance(kinds, str) else kinds
    return [_TYPES.get(kind, kind) for kind in kinds]


def _either(words: list[str]) -> str:
    return " or ".join(filter(None, [", ".join(words[:-1]), words[-1]]))


def _default(key: Schema) -> str:
    return names([json.dumps(key["default"]).strip('"')]) if "default" in key else ""


def _meaning(path: str, key: Schema, needs: list[str]) -> str:
    if "description" not in key:
        raise ValueError(f"the key {path} has no description: add `.help(...)` in crates/manifest/src")
    text = sentences(key["description"])
    if limit := key.get("maximum", key.get("maxItems")):
        text += f" At most {limit / 2**20:g} MiB." if _types(key) == ["size"] else f" At most {limit:,}."
    return f"{text} Needs {names(needs)}." if needs else text
