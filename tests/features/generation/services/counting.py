"""Counts like the counting model, in the format of the OpenAI API. A test can decide when a stream ends."""

import asyncio
import fcntl
import os
import time
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

LAST_NUMBER = 999
# Seconds between the tokens of a stream that waits for its file.
INTERVAL = 0.05


def replica() -> str:
    return f"{os.environ.get('REVISION', '')}/{os.getpid()}"


async def count(request: dict[str, Any]) -> AsyncIterator[dict[str, Any]]:
    """Yields tokens until the file `until` exists, if the request names one, and then `max_tokens` more.

    If it is cancelled while it waits, writes the time to the file `UNTIL-PID`. With the variable `FAIL`, the last token
    is an error.
    """
    number = int(request["messages"][-1]["content"].split()[-1])
    left = request["max_tokens"]
    while left:
        if "FAIL" in os.environ and left == 1:
            raise RuntimeError("the model is broken")
        if "until" in request and not Path(request["until"]).exists():
            try:
                await asyncio.sleep(INTERVAL)
            except asyncio.CancelledError:
                Path(f"{request['until']}-{os.getpid()}").write_text(f"{time.monotonic()}\n")
                raise
        else:
            left -= 1
        number = number % LAST_NUMBER + 1
        choice = {"delta": {"content": f" {number}"}, "finish_reason": None if left else "length"}
        yield {"model": replica(), "choices": [choice]}


def occupy_gpu() -> None:
    """Locks a file in `GPU_LOCKS` until this process ends. Creates the file `conflict` if the GPU is in use."""
    if directory := os.environ.get("GPU_LOCKS"):
        lock = os.open(Path(directory, os.environ["CUDA_VISIBLE_DEVICES"]), os.O_CREAT)
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            Path(directory, "conflict").touch()
