"""Starts the server, and runs a batch with the `openai` client."""

import contextlib
import json
import tempfile
import time
from argparse import Namespace
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any

from kit import ROOT, Service
from openai import OpenAI

ENDPOINT: Any = "/inference"


@contextlib.contextmanager
def scratch() -> Iterator[Path]:
    """Provides a directory on the disk. /tmp may be in memory, where a sync costs nothing."""
    with tempfile.TemporaryDirectory(dir=ROOT / "target") as directory:
        yield Path(directory)


@contextlib.contextmanager
def serve(options: Namespace, worker: str, **env: object) -> Iterator[Service]:
    script, python = Path(__file__).with_name("service.py"), options.venv / "bin/python"
    with scratch() as directory:
        store = f"--job-store={options.job_store or directory / 'jobs.db'}"
        with Service(directory, script, store, python=python, env={"WORKER": worker, **env}) as service:
            yield service


def peak_mib(pid: int) -> float:
    """Returns the peak of the resident memory, or 0 for a child that has just exited."""
    fields = Path(f"/proc/{pid}/status").read_text().partition("VmHWM:")[2].split()
    return int(fields[0]) / 1024 if fields else 0


def run_batch(service: Service, bodies: Iterable[Any]) -> Iterator[Any]:
    """Uploads the bodies and yields their results. Checks that each `custom_id` comes once."""
    with OpenAI(base_url=f"{service.url}/v1", api_key="none") as client, tempfile.TemporaryFile() as lines:
        count = 0
        for body in bodies:
            lines.write(
                json.dumps({"custom_id": str(count), "method": "POST", "url": ENDPOINT, "body": body}).encode() + b"\n"
            )
            count += 1
        lines.seek(0)
        file = client.files.create(file=("bench.jsonl", lines), purpose="batch")
        batch = client.batches.create(input_file_id=file.id, endpoint=ENDPOINT, completion_window="24h")
        start = time.perf_counter()
        while batch.status in ("validating", "in_progress"):
            done = batch.request_counts.completed if batch.request_counts else 0
            remaining = (time.perf_counter() - start) * (count - done) / done if done else 0
            # Each poll takes CPU time from the model. Frequent ones are needed only to notice the end.
            time.sleep(min(max(remaining / 4, 0.1), 1))
            batch = client.batches.retrieve(batch.id)
        assert batch.output_file_id and not batch.error_file_id, batch
        with client.files.with_streaming_response.content(batch.output_file_id) as output:
            for number, line in zip(range(count), map(json.loads, output.iter_lines()), strict=True):
                assert line["custom_id"] == str(number), line
                yield line["response"]["body"]
