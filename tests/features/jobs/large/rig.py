"""Starts a cluster for large files, and looks at what its processes keep."""

import contextlib
import os
import random
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from kit import Cluster, Response, wait_until

SCRIPT = Path(__file__).with_name("service") / "videos.py"
MIB = 1 << 20
#: Just large enough for a file and a tunnel.
SMALL = 8 * MIB + 12345
#: Too large for a frame.
LARGE = 67 * MIB


def video(size: int = SMALL) -> bytes:
    """The period is a prime, so that pieces in the wrong place change the result."""
    return (random.Random(size).randbytes(100_003) * (size // 100_003 + 1))[:size]


def form(data: bytes, boundary: str = "a-boundary") -> tuple[bytes, dict[str, str]]:
    head = f'--{boundary}\r\ncontent-disposition: form-data; name="file"; filename="a.mp4"\r\n\r\n'
    body = b"".join([head.encode(), data, f"\r\n--{boundary}--\r\n".encode()])
    return body, {"content-type": f"multipart/form-data; boundary={boundary}"}


def check(response: Response, data: bytes) -> None:
    """Compares without pytest, which would print the difference."""
    assert response.status == 200, (response.status, response.body[:300])
    assert (response.headers["content-type"], response.headers["content-length"]) == ("video/mp4", str(len(data)))
    assert response.body == data


def manifest(*workers: str, limit: str = "1GiB") -> dict[str, Any]:
    """Gives each worker a stage and a route with its name."""
    return {
        "pipeline": "videos",
        "source": SCRIPT.parent,
        "max_request_size": limit,
        "timeout": "5m",
        "stages": [{"name": name, "worker": f"videos:{name.title()}"} for name in workers],
        "routes": [{"path": f"/{name}", "stages": [name], "jobs": True} for name in workers],
    }


@contextlib.contextmanager
def serve(pipeline: Any, *flags: str, agents: int = 1, **options: Any) -> Iterator[Cluster]:
    """`flags` and `options` are for the gateway."""
    with Cluster() as cluster:
        cluster.start_member()
        for number in range(1, agents + 1):
            cluster.start_agent(number, f"--label=number=n{number}")
        cluster.start_gateway(1, *flags, **options)
        cluster.wait_until_ready()
        cluster.deploy(pipeline)
        yield cluster


def unnamed_bytes(cluster: Cluster, daemon: str = "gateway-1") -> int:
    """Returns the space that the deleted files of a process use, which include its shared memory."""
    total = 0
    for path in Path(f"/proc/{cluster.daemons[daemon].pid}/fd").iterdir():
        with contextlib.suppress(FileNotFoundError):
            total += path.stat().st_blocks * 512 if os.readlink(path).endswith("(deleted)") else 0
    return total


def wait_until_clean(cluster: Cluster) -> None:
    cluster.wait_until(lambda: unnamed_bytes(cluster) == 0, "a gateway without files")


def peak_mib(cluster: Cluster) -> float:
    status = Path(f"/proc/{cluster.daemons['gateway-1'].pid}/status").read_text()
    return int(status.partition("VmHWM:")[2].split()[0]) / 1024


def worker_of(log: Path) -> int:
    return int(wait_until(lambda: log.exists() and log.read_text(), "the start of the request"))
