"""The code of the caller, which both servers run. Each callee adds its own amount to a number.

The caller checks each result, because wrk reads only the status of a response.
"""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from typing import Any

AMOUNTS = {"first": 1, "second": 10, "third": 100}
FAN_OUT = 100
MAX_BATCH_SIZE = 128


def expected(request: dict[str, Any]) -> list[int]:
    if request["pattern"] == "chain":
        return [request["number"] + sum(AMOUNTS.values())]
    return [request["number"] + index + AMOUNTS["first"] for index in range(FAN_OUT)]


async def respond(request: dict[str, Any], callees: Sequence[Callable[[int], Awaitable[int]]]) -> list[int]:
    first, second, third = callees
    if request["pattern"] == "chain":
        results = [await third(await second(await first(request["number"])))]
    else:
        results = await asyncio.gather(*(first(request["number"] + index) for index in range(FAN_OUT)))
    if results != expected(request):
        raise RuntimeError(f"wrong results for {request}: {results}")
    return results
