"""Reads the names that only a running cluster shows: fields of JSON output, and HTTP routes."""

from collections.abc import Iterator
from typing import Any

import graphs
import scenario
from kit import fetch, free_address
from release_cluster import ReleaseCluster

PIPELINE = "sample"
# Arguments of the commands with `--output` that need any.
ARGUMENTS = {
    "backup": ["--check", "sample.backup"],
    # Such a short run has a note about too few responses.
    "bench": ["{url}/graph", "--data=1", "--concurrency=1", "--duration=100ms"],
    "describe": [PIPELINE],
    "describe node": ["node-1"],
    "describe pipeline": [PIPELINE],
    "health": ["{gateway}"],
    "history": [PIPELINE],
    "logs": [PIPELINE],
    "rollout history": [PIPELINE],
    "rollout status": [PIPELINE],
    "plan": [f"--file={PIPELINE}/pipeline.yaml"],
}
# Commands that change something, with their arguments. Each runs once, in this order, after those that only read.
CHANGES = {
    "batch": "{url}/graph lines.jsonl results.jsonl",
    # This only reads, but needs the batch.
    "jobs list": "--kind=batch",
    "jobs cancel": "--kind=job",
    "jobs retry": "--kind=job",
    "jobs delete": "--kind=job",
    "rollout set-weight": f"{PIPELINE} 50%",
    "rollout abort": PIPELINE,
    "rollout restart": PIPELINE,
    "rollout promote": PIPELINE,
    "rollback": PIPELINE,
    "deploy": f"{PIPELINE}/server.py --name=other --route=/other",
    "scale": "other Reply_1=1",
    "delete": "other",
    "node uncordon": "node-1",
    "key create": "--name=other",
    "key delete": "other",
    "secret keygen": "other.key",
    "secret set": "other --from-env=HOME",
    "secret rekey": "",
    "secret delete": "other",
    "token create": "--role=viewer",
    "ca init": "--dir=other-ca",
    "ca issue": "--dir=ca --role=viewer --name=ann --out=ann",
    "login": "--renew --identity=ann",
    "revoke": "ann",
    "cluster init": "--name=other --members=127.0.0.1:7400 --dir=init",
}
# These commands need further members or nodes, or the output of another command.
UNRECORDED = ["ca rotate", "cluster accept", "cluster add", "cluster join", "cluster remove", "restore"]
UNRECORDED += ["jobs show", "node drain", "node remove", "token revoke"]


def prepare(cluster: ReleaseCluster) -> None:
    """Starts a cluster in which the lists of the JSON output have items."""
    if has_secrets := cluster.has("mosectl secret"):
        cluster.mosectl("secret", "keygen", "secrets.key")
    cluster.start_member()
    cluster.wait_for_members()
    cluster.wait_for_format(2)
    cluster.start_node("node-1", joins=True)
    cluster.start_gateway()
    if cluster.has("mosec-gateway", "--admin"):
        cluster.admin_addresses["gateway-2"] = free_address()
        cluster.start_gateway(2)
    cluster.wait_for_node("node-1")
    cluster.samples = scenario.add_canary(cluster, PIPELINE) + graphs.add_graph(cluster, "graph")
    cluster.write("lines.jsonl", "{}\n")
    scenario.wait_until_served(cluster, "gateway-1", cluster.samples)
    cluster.refusal("node", "remove", "node-1")
    if has_secrets:
        cluster.mosectl("secret", "set", "sample", f"--pipelines={PIPELINE}", input="unused")
    cluster.mosectl("backup", "sample.backup")
    scenario.wait_until_settled(cluster)
    cluster.wait("a gateway in the status", lambda: cluster.json("status")["gateways"])
    cluster.wait("a line in the log", lambda: cluster.json("logs", PIPELINE))


def json_commands(cluster: ReleaseCluster) -> list[str]:
    """Returns the commands with JSON output, in the order in which they must run."""
    found = [name.removeprefix("mosectl ") for name in cluster.names["commands"] if cluster.has(name, "--output")]
    return [name for name in found if name not in [*CHANGES, *UNRECORDED]] + [name for name in CHANGES if name in found]


def json_fields(cluster: ReleaseCluster, command: str) -> dict[str, str]:
    """Returns the path and the type of each field in the output. The type is `null` if no field has a value."""
    if command not in CHANGES:
        # Latencies are null without recent requests.
        scenario.wait_until_served(cluster, "gateway-1", cluster.samples)
    fields: dict[str, str] = {}
    arguments = ARGUMENTS.get(command) or CHANGES.get(command, "").split()
    arguments = [word.format(url=cluster.url, gateway=cluster.addresses["gateway-1"]) for word in arguments]
    for path, type_ in _walk(cluster.json(*command.split(), *arguments), ""):
        if fields.get(path, "null") == "null":
            fields[path] = type_
    return fields


def _walk(value: Any, path: str) -> Iterator[tuple[str, str]]:
    types = {dict: "object", list: "array", str: "string", int: "number", float: "number", bool: "boolean"}
    yield path or ".", types.get(type(value), "null")
    if isinstance(value, dict):
        for key, item in value.items():
            yield from _walk(item, f"{path}.{key}")
    elif isinstance(value, list):
        for item in value:
            yield from _walk(item, f"{path}[]")


def spec(cluster: ReleaseCluster) -> Any:
    """Returns the spec that the manifest has become, without the location of its code."""
    return {key: value for key, value in cluster.json("describe", PIPELINE)["spec"].items() if key != "source"}


def ports(cluster: ReleaseCluster) -> dict[str, str]:
    """Returns the address of each kind of HTTP port."""
    admin_ports = {f"admin port of {name}": address for name, address in cluster.admin_addresses.items()}
    return {"gateway": cluster.addresses["gateway-1"]} | admin_ports


def routes(address: str, paths: list[str]) -> dict[str, int]:
    """Returns the status of each path that responds to a GET without an error."""
    return {path: status for path in paths if (status := fetch(address + path).status) < 400}
