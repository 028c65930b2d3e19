"""Creates random manifests, and passes their keys to a `Server`."""

import random
from typing import Any

from mosec import Runtime, Secret, Server, Worker

TIMES = ["1s", "1500ms", "3s", "10m", "1h30m"]
SIZES = ["10MiB", "1.5MiB", 2_000_001]
FLAGS = [True, False]
CANARY = {"replicas": "all", "weight": "5%", "header": {"name": "X-Try", "value": "1"}, "auto_promote": True}
THRESHOLDS = {"max_error_rate": "0.5%", "max_p99": "250ms", "min_requests": 7}

# The values of each key. A test checks that no key is missing.
OF_PIPELINES = {
    "pipeline": ["a", "007", "no"],
    "python": ["python-of-nodes", "/opt/nodes/python"],
    "conda": [["python>=3.12,<3.14", "--channel nodefaults", "ffmpeg"]],
    "requirements": [["numpy>=1,<3", "pillow"]],
    "capacity": [1, 2000],
    "max_request_size": SIZES,
    "priority": [1, 5],
    "keys": ["required"],
    "rollout": [
        {"max_parallel": 2, "canary": CANARY, "thresholds": THRESHOLDS, "min_healthy_time": "0s"},
        {"progress_deadline": "1m", "in_place": True},
        {"canary": {}},
    ],
} | dict.fromkeys(["timeout", "drain_timeout", "idle_timeout", "max_start_wait"], TIMES)
OF_STAGES = {
    "env": [{"A": "010", "B": "a: b # c\n"}, {"A": "", "KEY": {"secret": "a"}, "FILE": {"secret_file": "b"}}],
    "model_files": ["a/b", [{"repo": "a/b", "revision": "1.10", "include": "*.json"}, "c/d"]],
    "node_selector": [{"zone": "a", "rack": 1, "fast": True}],
    "spread": [{"by": "zone"}, [{"by": "zone"}, {"by": "node", "max": 1}]],
    "delivery": ["retry", "at_most_once"],
    "gpus": [0, 0.25, 2],
    "cpus": [0.5, "1500m"],
    "max_replicas": [3, 8],
    "target_load": ["70%", "12.5%"],
    "max_concurrency": [2, 256],
    "private_directory": FLAGS,
    "fair_keys": FLAGS,
    "queue_timeout": ["300ms", "2s"],
    **dict.fromkeys(["replicas", "attempts", "max_requests"], (1, 2, 3)),
    **dict.fromkeys(["memory", "gpu_memory", "max_memory"], SIZES),
    **dict.fromkeys(["timeout", "start_timeout"], TIMES),
}
OF_WORKERS = {
    "worker": ["random_settings:Open"],
    "args": [{"z": [None, True, 0.5, "null"], "a": {"größe": '"\\ \U0001f600'}}],
    "max_batch_size": [1, 8],
    "max_wait": ["0s", "5ms"],
    "batching": ["window", "adaptive"],
    "preload": FLAGS,
}
OF_ENGINES = {
    "engine": ["serve {port}", """serve {socket} --config '{"a": 1}'"""],
    "health": ["/health", "/ready"],
    "health_contains": ["READY", ['"status": "ok"', "1"]],
    "busy_status": [409, 503],
    "image": ["app", "example.com:5000/team/app:1.0"],
    "port": [80, 5000],
    "image_secret": ["registry"],
    "nodes": [2, 8],
    "other_nodes": ["join {leader} {rank}"],
    "affinity": ["prefix", "prompt", "header:X-User"],
    "host_header": ["localhost", "app.example.com"],
    "sessions": ["cookie", "header:X-Session", "field:task_id"],
} | dict.fromkeys(["strict_health", "trust_forwarded", "redirect_root", "include_usage", "sticky_responses"], FLAGS)
NEEDS = {
    "max_start_wait": "idle_timeout",
    "max_replicas": "max_concurrency",
    "fair_keys": "max_concurrency",
    "queue_timeout": "max_concurrency",
    "target_load": "max_replicas",
    "gpu_memory": "gpus",
    "port": "image",
    "image_secret": "image",
    "other_nodes": "nodes",
}
REQUIRED = ("pipeline", "worker", "engine", "timeout")


class Open(Worker):
    def __init__(self, **_arguments: Any) -> None: ...

    async def forward(self, data: Any) -> Any:
        return data


def random_manifest(rng: random.Random, size: int, share: float = 0.5) -> dict[str, Any]:
    """Returns a manifest with `size` workers and as many engines. `share`: probability of each optional key."""

    def choose(values: dict[str, Any]) -> dict[str, Any]:
        chosen = {key: rng.choice(each) for key, each in values.items() if key in REQUIRED or rng.random() < share}
        for key, needed in NEEDS.items():
            if not chosen.get(needed):
                chosen.pop(key, None)
        if "image" in chosen:
            chosen["engine"] = chosen["engine"].replace("{socket}", "{port}")
        if "nodes" in chosen:
            for key in ("sessions", "max_requests", "max_memory", "port"):
                chosen.pop(key, None)
        return chosen

    stages, routes = [], []
    for number in range(2 * size):
        name, is_worker = f"s{number}", number < size
        stage = choose(OF_STAGES | (OF_WORKERS if is_worker else OF_ENGINES)) | {"name": name}
        stage |= choose({"anti_affinity": [f"s{(number + 1) % (2 * size)}"]})
        if stage.get("max_batch_size", 1) > 1:
            stage.pop("max_concurrency", None)
        elif is_worker and number > 0 and rng.random() < share:
            stage |= {"calls": {"first": "s0"}, "delivery": "at_most_once", "max_concurrency": rng.choice([1, 64])}
        stages.append(stage)
        for route in ({"path": f"/v1/{name}", "models": [name]}, {"path": f"/{name}/a"} | choose({"public": FLAGS})):
            own = {"methods": [["GET", "POST"]]} if is_worker else {"strip": [route["path"].rpartition("/")[0]]}
            own["jobs"] = [True, False, {"keep": "7d"}, {"keep": "90s", "parallel": 8}]
            own["timeout"] = ["250ms", "2m"]
            routes.append(route | choose(own) | {"stages": [name]})
    settings = choose(OF_PIPELINES)
    if "python" in settings:
        settings.pop("conda", None)
    return settings | {"stages": stages, "routes": routes}


def to_server(manifest: dict[str, Any]) -> Server:
    """Replaces references by objects, and passes all other values as they are."""
    server = Server(**{key: value for key, value in manifest.items() if key not in ("stages", "routes")})
    stages = {}
    for stage in map(dict, manifest["stages"]):
        if "env" in stage:
            stage["env"] = {name: to_variable(value) for name, value in stage["env"].items()}
        if "calls" in stage:
            stage["calls"] = {handle: stages[name] for handle, name in stage["calls"].items()}
        if "engine" in stage:
            stages[stage["name"]] = server.append_engine(stage.pop("engine"), route=None, **stage)
        else:
            stages[stage["name"]] = Runtime(**stage | {"worker": Open})
    for route in manifest["routes"]:
        server.append_route(**route | {"stages": [stages[name] for name in route["stages"]]})
    return server


def to_variable(value: str | dict[str, str]) -> str | Secret:
    return value if isinstance(value, str) else Secret(*value.values(), as_file="secret_file" in value)
