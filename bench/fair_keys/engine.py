"""An engine that only sleeps: `engine.py PORT`. It sends a token at once, and the usage after the given `seconds`."""

import asyncio
import json
import re
import sys
import time

HEAD = b"HTTP/1.1 200 OK\r\ncontent-type: text/event-stream\r\nconnection: close\r\n\r\n"


def event(**fields: object) -> bytes:
    return f"data: {json.dumps(fields)}\n\n".encode()


async def respond(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    head = await reader.readuntil(b"\r\n\r\n")
    start = time.monotonic()
    writer.write(HEAD)
    if length := re.search(rb"(?i)content-length: *([1-9]\d*)", head):
        request = json.loads(await reader.readexactly(int(length[1])))
        writer.write(event(token="first"))
        await asyncio.sleep(request["seconds"])
        usage = {"prompt_tokens": 0, "completion_tokens": request["tokens"]}
        writer.write(event(start=start, end=time.monotonic(), usage=usage))
    writer.close()


async def main() -> None:
    server = await asyncio.start_server(respond, "127.0.0.1", int(sys.argv[1]))
    await server.serve_forever()


if __name__ == "__main__":
    asyncio.run(main())
