"""The service and the steps that the tests of `mosectl jobs` share."""

import json
import subprocess
from pathlib import Path
from typing import Any

from jobs.api.client import Client
from kit import Cluster

SCRIPT = Path(__file__).parent / "service/mendable.py"


def manifest(name: str) -> dict[str, Any]:
    stages, routes = [{"name": "s", "worker": "mendable:Mendable"}], [{"path": f"/{name}", "jobs": True}]
    return {"pipeline": name, "source": SCRIPT.parent, "stages": stages, "routes": routes}


def fail(client: Client, needs: Path, path: str = "/a", **fields: Any) -> str:
    """Returns the ID of a job that has failed, because the file is missing."""
    job = client.submit({"needs": needs, **fields}, path)
    assert client.result(job).status == 422
    return job.rpartition("/")[2]


class Jobs:
    """Runs `mosectl jobs` with the flags that select a store or an identity."""

    def __init__(self, cluster: Cluster, *flags: object, **env: object) -> None:
        self.cluster, self.flags, self.env = cluster, flags, env

    def run(self, *words: object, status: int = 0) -> subprocess.CompletedProcess[str]:
        return self.cluster.run_mosectl("jobs", *words, *self.flags, status=status, env=self.env)

    def __call__(self, *words: object) -> Any:
        return json.loads(self.run(*words, "--output=json").stdout)

    def ids(self, *flags: object) -> list[str]:
        return [item["id"] for item in self("list", *flags)["items"]]
