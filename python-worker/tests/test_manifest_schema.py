"""The published JSON Schema and the parser accept the same values at each place of a manifest."""

import copy
import json
import random
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from jsonschema import Draft202012Validator
from kit import ROOT
from streams import IS_LONG_RUN

from mosec import _native

SEED = 1
SCHEMA = json.loads((ROOT / "docs/manifest.schema.json").read_text())
VALIDATOR = Draft202012Validator(SCHEMA)

Place = tuple[str | int, ...]

# It has each kind of map once, and the keys on which others depend.
MANIFEST = {
    "pipeline": "p",
    "idle_timeout": "1m",
    "stages": [
        {
            "name": "a",
            "worker": "m:C",
            "gpus": 1,
            "max_replicas": 4096,
            "env": {"A": "a", "B": {"secret": "a"}},
            "spread": {"by": "zone"},
            "model_files": {"repo": "a/b"},
        },
        {"name": "b", "engine": "serve {port}", "max_concurrency": 1, "node_selector": {"zone": "a"}},
    ],
    "routes": [{"path": "/v1/a", "stages": ["a"]}, {"path": "/v1/b", "stages": ["b"], "models": ["m"]}],
    "rollout": {"canary": {"header": {"name": "a", "value": "b"}}, "thresholds": {}},
}
VALUES = [
    *(None, True, False, -1, 0, 1, 2, 2.0, 0.5, 5000, 2**32, "", "0", "2", "+2", "1e1", "1_0", "0,5"),
    *("a", "b", "a b", "Yes", "off", "All", "Required", "At-Most-Once", "adaptive", "Prompt", "header:X", "get, HEAD"),
    *(
        "2s",
        "1h 30 Min",
        "500m",
        "5M",
        "2 months",
        "4Mi",
        "1.5 kb",
        "9 bytes",
        "10%",
        ".5e1 %",
        "/v1",
        "m:C",
        "a {port}",
    ),
    *([], ["a"], ["b"], ["b", "b"], ["GET"], [""], [1], [None], [{"A": 1}], [{"by": "a"}]),
    *({}, {"A": None}, {"A": 1.5}, {"A=": "b"}, {"secret_file": "a"}, {"bounds": {}}),
]
# Problems that depend on other keys, or on the rules of the hub.
BEYOND_THE_SCHEMA = re.compile(
    "no stage |already used|the stage itself|expected the start of the path|only applies to routes|requires gpus"
    "|a name on the hub|a branch, tag or commit|expected a pattern|only applies to workers|gets all methods"
    "|expected a file in|`prompt` only applies|in a cycle"
)
# A pattern cannot compute the number that a text stands for.
OUT_OF_RANGE = re.compile(r"expected (\d|at least|at most|.* above (zero|0))")


def places(value: Any, schema: dict[str, Any], place: Place = ()) -> Iterator[Place]:
    """Yields the place of each key that the maps in `value` have or may have."""
    if "$ref" in schema:
        yield from places(value, SCHEMA["$defs"][schema["$ref"].rpartition("/")[2]], place)
    for choice in schema.get("oneOf", []):
        yield from places(value, choice, place)
    if isinstance(value, list):
        for index, item in enumerate(value):
            yield from places(item, schema.get("items", {}), (*place, index))
    elif isinstance(value, dict):
        children = dict.fromkeys(value, schema.get("additionalProperties") or {}) | schema.get("properties", {})
        for key, child in children.items():
            yield (*place, key)
            yield from places(value.get(key), child, (*place, key))


def with_value(place: Place, value: Any) -> dict[str, Any]:
    parent = manifest = copy.deepcopy(MANIFEST)
    for step in place[:-1]:
        parent = parent[step]
    parent[place[-1]] = value
    return manifest


def cases() -> list[tuple[Place, Any]]:
    every = [(place, value) for place in dict.fromkeys(places(MANIFEST, SCHEMA)) for value in VALUES]
    assert len(every) > 100 * len(VALUES)
    # JSON Schema cannot tell 2.0 from 2, which is a valid name.
    every = [(place, value) for place, value in every if (place[-1], repr(value)) != ("secret", "2.0")]
    fixed = [
        (("stages", 0, key), value) for key, value in [("env", {"A": None}), ("anti_affinity", "b"), ("labels", {})]
    ]
    return fixed + (every if IS_LONG_RUN else random.Random(SEED).sample(every, 500))


def test_schema_and_parser_agree(tmp_path: Path, capfd: pytest.CaptureFixture[str]) -> None:
    def parse(manifest: dict[str, Any]) -> list[str]:
        """Returns the problems. Without any, the command ends at the missing interpreter."""
        (file := tmp_path / "p.yaml").write_text(json.dumps(manifest))
        _native.run_program("mosectl", ["deploy", str(file), "--list-files", f"--python={tmp_path}/missing"])
        return re.findall(r"(?m)^(?!warning).*p\.yaml:[\d:]* (.*)", capfd.readouterr().err)

    Draft202012Validator.check_schema(SCHEMA)
    assert VALIDATOR.is_valid(MANIFEST)
    assert not parse(MANIFEST)
    differences = []
    for place, value in cases():
        manifest = with_value(place, value)
        problems = parse(manifest)
        if VALIDATOR.is_valid(manifest):
            for problem in problems:
                if not (BEYOND_THE_SCHEMA.search(problem) or (isinstance(value, str) and OUT_OF_RANGE.search(problem))):
                    differences.append(f"only the schema accepts {value!r}: {problem}")
        elif not problems:
            differences.append(f"only the parser accepts {value!r} at {place}")
    assert not differences, "\n".join(differences)
