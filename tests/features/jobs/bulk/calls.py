"""The server and the calls that the tests of bulk work share."""

import json
from collections.abc import Iterable
from pathlib import Path
from typing import Any

from kit import HOST, TIMEOUT, Service, wait_until
from openai import OpenAI
from openai.types import Batch

SCRIPT = Path(__file__).parent / "service/mirror.py"


def serve(directory: Path, store: str, port: int = 0, *flags: str) -> Service:
    service = Service(directory, SCRIPT, f"--job-store={store}", f"--address={HOST}", f"--port={port}", *flags)
    service.url = f"http://{HOST}:{service.port}"
    return service


def connect(url: str, key: str = "none") -> OpenAI:
    # Strict validation compares each response with the types of the client.
    return OpenAI(base_url=f"{url}/v1", api_key=key, _strict_response_validation=True)


def to_lines(bodies: Iterable[Any], url: str = "/inference") -> bytes:
    lines = ({"custom_id": str(n), "method": "POST", "url": url, "body": body} for n, body in enumerate(bodies))
    return "\n".join(map(json.dumps, lines)).encode()


def submit(client: OpenAI, data: bytes, endpoint: Any = "/inference", **options: Any) -> Batch:
    file = client.files.create(file=("a.jsonl", data), purpose="batch")
    return client.batches.create(input_file_id=file.id, endpoint=endpoint, **{"completion_window": "24h"} | options)


def finish(client: OpenAI, batch: Batch, status: str = "completed") -> Batch:
    ends = ("completed", "failed", "cancelled", "expired")
    wait_until(lambda: client.batches.retrieve(batch.id).status in ends, "the end of the batch", 3 * TIMEOUT)
    batch = client.batches.retrieve(batch.id)
    assert batch.status == status, batch
    return batch


def download(client: OpenAI, file: str | None) -> list[Any]:
    assert file
    return [json.loads(line) for line in client.files.content(file).text.splitlines()]
