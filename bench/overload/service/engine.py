"""An engine that returns each body after a pause. Arguments: its socket, its number of slots, and the seconds.

The pause is these seconds times the `work` in the body. Further requests wait in order.
The engine skips those whose connection has closed.
"""

import asyncio
import contextlib
import json
import re
import sys


async def main(path: str, slots: asyncio.Semaphore, seconds: float) -> None:
    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.closing(writer), contextlib.suppress(OSError, EOFError):
            while True:
                length = re.search(rb"(?i)content-length: (\d+)", await reader.readuntil(b"\r\n\r\n"))
                if body := await reader.readexactly(int(length[1]) if length else 0):
                    async with slots:
                        if reader.at_eof():
                            return
                        await asyncio.sleep(seconds * json.loads(body)["work"])
                writer.write(b"HTTP/1.1 200 OK\r\ncontent-length: %d\r\n\r\n%b" % (len(body), body))

    server = await asyncio.start_unix_server(serve, path, backlog=1024)
    await server.serve_forever()


if __name__ == "__main__":
    asyncio.run(main(sys.argv[1], asyncio.Semaphore(int(sys.argv[2])), float(sys.argv[3])))
