"""Fills a cluster with every kind of state that users can create, and reads it back."""

import json
from typing import Any

from kit import fetch
from release_cluster import ReleaseCluster

SCRIPT = """\
import mosec

class Reply(mosec.Worker):
    def forward(self, data):
        print("a line for the log", flush=True)
        return {text!r}

class Forward(mosec.Worker):
    def forward(self, data):
        return data

if __name__ == "__main__":
    server = mosec.Server()
    server.append_worker(Reply, route={route!r})
    server.run()
"""

# Fields that the passing of time or a restart changes.
VOLATILE = {"state", "health", "address", "incarnation", "build", "silent_ms", "last_contact_ms", "cpus", "memory"}
VOLATILE |= {"quic_links", "tcp_links"}


def manifest(name: str) -> dict[str, Any]:
    """Returns a manifest with the keys of all releases. No value is a default, so an ignored key changes the spec."""
    thresholds = {"max_error_rate": "42%", "max_p99": "9876ms", "min_requests": 54321}
    first = {
        "name": "first",
        "worker": "server:Forward",
        "max_batch_size": 3,
        "max_wait": "2ms",
        "batching": "adaptive",
        "timeout": "11s",
        "env": {"COLOR": "green"},
        "labels": {"zone": "a"},
        "node_selector": {"zone": "a"},
        "attempts": 5,
        "gpus": 0.1,
        "gpu_memory": "1GiB",
        "cpus": 0.01,
        "spread": {"by": "zone", "max": 7},
        "max_requests": 1_000_000,
        "max_memory": "3GiB",
    }
    return {
        "pipeline": name,
        "timeout": "23s",
        "capacity": 77,
        "max_request_size": "3MiB",
        "keys": "required",
        "stages": [first, {"name": "last", "worker": "server:Reply", "delivery": "at_most_once"}],
        "routes": [{"path": f"/{name}", "stages": ["first", "last"], "methods": ["POST", "PUT"], "timeout": "19s"}],
        "rollout": {
            "max_parallel": 2,
            "min_healthy_time": "1ms",
            "progress_deadline": "4m",
            "canary": {"replicas": 1, "weight": "20%", "header": {"name": "x-canary", "value": "yes"}},
            "bounds": thresholds,
            "thresholds": thresholds,
        },
    }


def _only_known(value: Any, keys: list[str], path: str = "") -> Any:
    """Removes the manifest keys that a release does not have."""
    if isinstance(value, list):
        return [_only_known(item, keys, f"{path}[]") for item in value]
    prefix = f"{path}." if path else ""
    if not isinstance(value, dict) or not any(key.startswith(prefix) for key in keys):
        return value
    return {key: _only_known(item, keys, prefix + key) for key, item in value.items() if prefix + key in keys}


def _write_script(cluster: ReleaseCluster, name: str, version: int) -> None:
    cluster.write(f"{name}/server.py", SCRIPT.format(text=f"{name} {version}", route=f"/{name}"))


def request_to(name: str, response: Any, status: int = 200, **headers: str) -> dict[str, Any]:
    """Returns a request to the path `/NAME`, with its expected response."""
    return {"path": f"/{name}", "headers": headers, "status": status, "response": response}


def deploy_script(cluster: ReleaseCluster, name: str, version: int) -> None:
    """Deploys a pipeline that responds with its name and this version."""
    _write_script(cluster, name, version)
    cluster.mosectl("deploy", f"{name}/server.py", f"--name={name}")


def add_rollback(cluster: ReleaseCluster, name: str) -> list[dict[str, Any]]:
    """Deploys two versions, returns to the first and scales it. Returns requests with their responses."""
    for version in [1, 2]:
        deploy_script(cluster, name, version)
    cluster.mosectl("rollback", name)
    cluster.mosectl("scale", name, f"{cluster.json('describe', name)['spec']['stages'][0]['name']}=2")
    return [request_to(name, f"{name} 1")]


def add_canary(cluster: ReleaseCluster, name: str, versions: int = 2) -> list[dict[str, Any]]:
    """Deploys versions of a manifest, of which the last stays a canary. Returns requests with their responses.

    If there are four versions, the second one is aborted and the third one promoted.
    """
    for version in range(1, versions + 1):
        _write_script(cluster, name, version)
        text = json.dumps(_only_known(manifest(name), cluster.names["manifest"]))
        cluster.mosectl("deploy", cluster.write(f"{name}/pipeline.yaml", text))
        if 1 < version < versions:
            cluster.mosectl("rollout", "promote" if version % 2 else "abort", name)
    cluster.mosectl(*cluster.command("mosectl rollout set-weight"), name, "35%")
    request = {"path": f"/{name}", "headers": {"x-canary": "yes"}, "status": 200, "response": f"{name} {versions}"}
    if not cluster.has("mosectl key"):
        return [request]
    key = cluster.mosectl("key", "create", f"--name={name}", "--rate=500/s", "--parallel=40", "--expires=36500d")
    headers = {"x-canary": "yes", "authorization": f"Bearer {key}"}
    return [request | {"headers": headers}, request | {"status": 401, "response": None}]


def add_records(cluster: ReleaseCluster, name: str) -> None:
    """Adds state that needs no workers: tokens, a deleted key, a drained node and a rejected command."""
    cluster.mosectl("token", "create", "--role=viewer", "--uses=3", f"--name={name}")
    unused = [token["id"] for token in cluster.json("token", "list") if token["name"] == name]
    cluster.mosectl("token", "revoke", *unused)
    cluster.mosectl("token", "create", "--role=deployer")
    if cluster.has("mosectl key"):
        cluster.mosectl("key", "create", f"--name={name}")
        cluster.mosectl("key", "delete", name)
    cluster.start_node(name, joins=True)
    cluster.wait_for_node(name)
    for action in ["drain", "uncordon", "drain"]:
        cluster.mosectl("node", action, name)
    cluster.refusal("node", "remove", name)
    cluster.stop(name)


def wait_until_settled(cluster: ReleaseCluster) -> None:
    """Waits until old revisions have stopped and all other replicas are ready."""

    def is_settled() -> bool:
        for revision in cluster.json("status")["pipelines"]:
            is_ready = all(stage["ready"] == stage["replicas"] for stage in revision["stages"])
            assert revision["phase"] == "failed" or (revision["phase"] in ["serving", "canary"] and is_ready), revision
        return True

    cluster.wait("settled pipelines", is_settled)


def wait_until_served(cluster: ReleaseCluster, gateway: str, requests: list[dict[str, Any]]) -> None:
    def is_served() -> bool:
        for request in requests:
            status, _, body = fetch(cluster.addresses[gateway] + request["path"], b"{}", request["headers"])
            response = json.loads(body) if status == 200 else None
            assert (status, response) == (request["status"], request["response"]), (request, status, body)
        return True

    cluster.wait(f"responses of {gateway}", is_served)


def report(cluster: ReleaseCluster, command: str) -> Any:
    """Returns the part of a command's output that comes from the stored state."""
    output = cluster.json(*command.split())
    if command.startswith("describe"):
        fields = ["revision", "phase", "weight", "routes"]
        revisions = [
            {field: revision[field] for field in fields} | {"goals": [stage["goal"] for stage in revision["stages"]]}
            for revision in output["revisions"]
        ]
        return {"spec": output["spec"], "revisions": revisions}
    if command == "identity list":
        # The other names get new certificates in each test.
        output = [row for row in output if row["role"] == "deployer"]
    return [{field: value for field, value in row.items() if field not in VOLATILE} for row in output]


def reports(cluster: ReleaseCluster) -> dict[str, Any]:
    """Returns the whole stored state, by the command that shows it."""
    pipelines = sorted({revision["name"] for revision in cluster.json("status")["pipelines"]})
    commands = [f"{command} {name}" for name in pipelines for command in ["history", "describe"]]
    commands += ["node list", "token list", "audit --limit=1000"] + ["key list"] * cluster.has("mosectl key")
    commands += [command for command in ["secret list", "identity list"] if cluster.has(f"mosectl {command}")]
    commands += [f"history {name} --scaling" for name in pipelines if name.endswith("-idle")]
    return {command: report(cluster, command) for command in commands}
