"""Draws values from the schema of the chart.

Only the schema decides which of the awkward scalars below a value can have, so a rule that is too wide fails the test.
Objects that the chart passes on to Kubernetes come from a list of valid ones.
"""

import json
from random import Random
from typing import Any

from jsonschema import Draft7Validator
from kube import CHART

SCHEMA = json.loads((CHART / "values.schema.json").read_text())
TEXTS = [
    *(
        "",
        "a",
        "a100",
        "twelve-chars",
        "Upper",
        "no",
        "null",
        "true",
        "007",
        "1e3",
        "1.10",
        "-",
        "a.b",
        "a_b",
        "x" * 64,
    ),
    *("two words", "a: b #c", "{{ x }}", 'it\'s "so"\\', "one\n---\ntwo\n", "größe🙂", "a=b,c", "$(POD_IP)", "POD_IP"),
    *("0%", "25%", "100%", "150%", "0Gi", "1.5Gi", "1.2.3Gi", "500M", "30s", "1.0@sha256:" + "0" * 64),
    *("amd.com/gpu", "app.kubernetes.io/name", "a b/c", "localhost:5000/team/image", "MOSEC_NAME"),
    *("models.example.com", "*.example.com", "127.0.0.1", "https://example.com", "/", "/v1", "/a//b", "/a/.."),
]
SCALARS = [*TEXTS, -1, 0, 1, 2, 0.5, 443, 4096, 20260131, 2**31, True, False, None]
CLAIM = {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}}
SOURCES: list[dict[str, Any]] = [
    {"emptyDir": {}},
    {"emptyDir": {"sizeLimit": "1Gi"}},
    {"persistentVolumeClaim": {"claimName": "models"}},
    {"ephemeral": {"volumeClaimTemplate": {"spec": CLAIM}}},
]
ZONE_TERMS = {"nodeSelectorTerms": [{"matchExpressions": [{"key": "zone", "operator": "In", "values": ["1"]}]}]}
PASSED_ON: dict[str, list[Any]] = {
    "global": [{"imageRegistry": "localhost"}],
    "podSecurityContext": [{}, {"runAsUser": 1000680000}, {"runAsUser": None, "runAsGroup": None, "fsGroup": None}],
    "requests": [{}, {"cpu": 0.5}, {"memory": "512Mi"}, {"memory": 1000000000}, {"cpu": None}],
    "limits": [{}, {"cpu": "1500m"}, {"memory": "8G"}, {"memory": None}, {"nvidia.com/gpu": 1}, {"amd.com/gpu": "2"}],
    "valueFrom": [{"fieldRef": {"fieldPath": "spec.nodeName"}}, {"secretKeyRef": {"name": "hub", "key": "token"}}],
    "dataVolume": [{}, *SOURCES],
    "volumes": [[{"name": name, **source} for name in ("data", "tmp", "own")] for source in SOURCES],
    "volumeMounts": [
        [{"name": name, "mountPath": path}] for name, path in [("data", "/data"), ("tmp", "/tmp"), ("own", "/dev/shm")]
    ],
    "tolerations": [[], [{"operator": "Exists"}], [{"key": "spot", "value": "true", "effect": "NoSchedule"}]],
    "affinity": [{}, {"nodeAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": ZONE_TERMS}}],
    "topologySpreadConstraints": [[], [{"maxSkew": 1, "topologyKey": "zone", "whenUnsatisfiable": "DoNotSchedule"}]],
}


def draw_values(random: Random) -> dict[str, Any]:
    return {key: draw(random, schema, key) for key, schema in SCHEMA["properties"].items() if random.random() < 0.9}


def draw(random: Random, schema: dict[str, Any], key: str = "") -> Any:
    if "allOf" in schema:
        return draw(random, schema["allOf"][0], key) or {}
    if "$ref" in schema:
        return draw(random, SCHEMA["definitions"][schema["$ref"].rpartition("/")[2]], key)
    if "enum" in schema:
        return random.choice(schema["enum"])
    types = schema["type"] if isinstance(schema["type"], list) else [schema["type"]]
    [kind] = random.choices(types, [1 if name == "null" else 8 for name in types])
    if kind not in ("array", "object"):
        return random.choice(allowed(schema | {"type": kind}, SCALARS))
    if key in PASSED_ON:
        return random.choice(PASSED_ON[key])
    if kind == "array":
        return [draw(random, schema["items"]) for _ in range(random.randrange(3))]
    if "properties" not in schema:
        names = random.sample(allowed(schema.get("propertyNames", {}), TEXTS), random.randrange(4))
        return {name: draw(random, schema["additionalProperties"]) for name in names}
    names = [name for name in schema["properties"] if name in schema.get("required", []) or random.random() < 0.6]
    values = {name: draw(random, schema["properties"][name], name) for name in names}
    return avoid_contradictions(random, values) if random.random() < 0.95 else values


def allowed(schema: dict[str, Any], candidates: list[Any]) -> list[Any]:
    return list(filter(Draft7Validator(schema).is_valid, candidates))


def avoid_contradictions(random: Random, values: dict[str, Any]) -> dict[str, Any]:
    """Completes values that depend on each other. Otherwise, the chart would reject almost all draws."""
    if values.get("volumeMounts") and not values.get("volumes"):
        values["volumes"] = random.choice(PASSED_ON["volumes"])
    if "arenaMiB" in values or "shmMiB" in values:
        values["shmMiB"] = 2 * values.setdefault("arenaMiB", 1024)
    return values
