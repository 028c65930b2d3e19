"""Like a module that creates a client of aiohttp, this can only be imported in an event loop."""

import asyncio

LOOP = asyncio.get_running_loop()
