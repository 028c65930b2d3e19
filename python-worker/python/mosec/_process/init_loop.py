"""Gives `__init__` of an async worker the event loop of `forward`, although `__init__` may also call `asyncio.run`.

Clients such as `aiohttp.ClientSession` need a running loop, and `asyncio.run` refuses to work in one. The loop is
therefore only registered as running, and is hidden from the functions of `asyncio` that start a loop.
"""

import asyncio
import contextlib
import gc
import re
import threading
from asyncio import events
from collections.abc import Callable, Iterator

from mosec import errors
from mosec.log import internal_logger
from mosec.worker import Worker

# Matches the errors of libraries that refuse to block an event loop, such as Django, anyio, uvloop and Playwright.
_REFUSAL = re.compile("event loop|async context|running asyncio|asyncio loop")


def create_with_loop(create: Callable[[], Worker]) -> tuple[Worker, asyncio.Runner | None]:
    """Returns the result of `create`, and the runner of its event loop if `forward` can use that loop."""
    runner = asyncio.Runner()
    loop = runner.get_loop()
    try:
        with _registered_as_running(loop):
            worker = create()
    except Exception as error:
        if not _REFUSAL.search(str(error)):
            raise
        internal_logger().warning("`__init__` runs again without an event loop, after %s", errors.summarize(error))
    else:
        if loop.is_closed() or loop.is_running():  # user code has closed the loop, or runs it in a thread
            return worker, None
        asyncio.set_event_loop(loop)  # `asyncio.run` resets this
        return worker, runner
    gc.collect()  # the first attempt may have loaded a model
    return create(), None


@contextlib.contextmanager
def _registered_as_running(loop: asyncio.AbstractEventLoop) -> Iterator[None]:
    get_running, set_running = events._get_running_loop, events._set_running_loop
    thread = threading.current_thread()

    def get_really_running() -> asyncio.AbstractEventLoop | None:
        running = get_running()
        return None if running is loop and not loop.is_running() else running

    def set_or_restore(running: asyncio.AbstractEventLoop | None) -> None:
        set_running(loop if running is None and threading.current_thread() is thread else running)

    vars(events).update(_get_running_loop=get_really_running, _set_running_loop=set_or_restore)
    set_running(loop)
    try:
        yield
    finally:
        vars(events).update(_get_running_loop=get_running, _set_running_loop=set_running)
        set_running(None)
