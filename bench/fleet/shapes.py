"""The shapes of clusters and pipelines, with their capacity by arithmetic."""

import shlex
from pathlib import Path
from typing import Any, Literal, NamedTuple

SERVICE = Path(__file__).resolve().with_name("service")
ENGINE = SERVICE.parents[1] / "overload/service/engine.py"
# The mean time of a batch or a connection.
SECONDS = 0.4
# The default of `max_wait`. It is not passed to the server, and only the ideal queue uses it.
BATCH_WINDOW = 0.01
# The shares of the requests that the gateways get.
EVEN, UNEVEN, ONE_GATEWAY = (1, 1, 1), (8, 1, 1), (1, 0, 0)

Manifest = dict[str, Any]


class Layout(NamedTuple):
    gateways: int
    cpu_nodes: int
    model_nodes: int


FEW_NODES = Layout(gateways=3, cpu_nodes=3, model_nodes=2)
MANY_NODES = Layout(gateways=8, cpu_nodes=0, model_nodes=8)


class Shape(NamedTuple):
    kind: Literal["worker", "generator", "engine", "websocket", "job"] = "worker"
    layout: Layout = FEW_NODES
    traffic: tuple[int, ...] = EVEN
    #: The worker of a stage before the model, and the number of CPU nodes with one replica of it.
    first: tuple[str, int] | None = None
    replicas_per_node: int = 6
    batch_size: int = 1
    concurrency: int = 1
    #: Replaces the default of the pipeline.
    timeout: str | None = None

    @property
    def places(self) -> int:
        """The number of batches or connections that can run at once."""
        return self.layout.model_nodes * self.replicas_per_node * self.concurrency

    @property
    def capacity(self) -> float:
        """Requests per second."""
        return self.places * self.batch_size / SECONDS


SHAPES = {
    "even": Shape(),
    "uneven": Shape(traffic=UNEVEN),
    "one-gateway": Shape(traffic=ONE_GATEWAY),
    "chain": Shape(first=("Forward", 1)),
    "chain-each": Shape(first=("Forward", 3)),
    "caller": Shape(first=("Call", 1)),
    "chain-batches": Shape(first=("Forward", 1), replicas_per_node=4, batch_size=4),
    # With two replicas, even the ideal queue exceeds the default timeout.
    "one-replica": Shape(replicas_per_node=1, timeout="10s"),
    "batches": Shape(traffic=UNEVEN, replicas_per_node=4, batch_size=4),
    "generator": Shape("generator", traffic=UNEVEN),
    "engine": Shape("engine", traffic=UNEVEN, replicas_per_node=3, concurrency=2),
    "websockets": Shape("websocket", traffic=UNEVEN, replicas_per_node=3, concurrency=2),
    "jobs": Shape("job", traffic=UNEVEN),
    "many-nodes": Shape(layout=MANY_NODES, traffic=(1,) * 8, replicas_per_node=1),
}


def manifest(name: str, shape: Shape) -> Manifest:
    """Returns a pipeline with the route `/NAME`."""
    stages = [
        {"name": "model", **_model(shape), **_placement("model", shape.layout.model_nodes, shape.replicas_per_node)}
    ]
    if shape.first:
        worker, nodes = shape.first
        calls = {"calls": {"model": "model"}} if worker == "Call" else {}
        stages.insert(0, {"name": "first", "worker": f"workers:{worker}", **calls, **_placement("cpu", nodes, 1)})
    route = {"path": f"/{name}", "jobs": shape.kind == "job"}
    timeout = {"timeout": shape.timeout} if shape.timeout else {}
    return {"pipeline": name, "source": SERVICE, "stages": stages, "routes": [route], **timeout}


def idle_manifest(layout: Layout) -> Manifest:
    """Returns a pipeline that links each CPU node to each node with models."""
    return manifest("idle", Shape(layout=layout, first=("Forward", layout.cpu_nodes), replicas_per_node=1))


def _model(shape: Shape) -> Manifest:
    match shape.kind:
        case "engine":
            command = shlex.join(["python", str(ENGINE), "{socket}", str(shape.concurrency), str(SECONDS)])
            return {"engine": command, "max_concurrency": shape.concurrency}
        case "websocket":
            settings: Manifest = {"worker": "workers:Session", "max_concurrency": shape.concurrency}
        case "generator":
            settings = {"worker": "workers:Generate"}
        case "job":
            settings = {"worker": "workers:Job"}
        case "worker" if shape.batch_size > 1:
            settings = {"worker": "workers:Batch", "max_batch_size": shape.batch_size}
        case "worker":
            settings = {"worker": "workers:Sleep"}
    return settings | {"args": {"seconds": SECONDS}}


def _placement(role: str, nodes: int, replicas_per_node: int) -> Manifest:
    spread = [{"by": "node", "max": replicas_per_node}]
    return {"replicas": nodes * replicas_per_node, "node_selector": {"role": role}, "spread": spread}
