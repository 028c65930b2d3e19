"""HTTP server for tests of engines. It counts slowly, so that lost, repeated and reordered parts are visible."""

import argparse
import asyncio
import contextlib

PAUSE = 0.01


async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    """Responds to one request, and closes the connection."""
    head = (await reader.readuntil(b"\r\n\r\n")).decode("latin-1")
    path = head.split()[1]
    name, _, argument = path.removeprefix("/engine/").partition("/")
    if name == "count":
        writer.write(b"HTTP/1.1 200 OK\r\ncontent-type: text/event-stream\r\ntransfer-encoding: chunked\r\n\r\n")
        for number in range(int(argument)):
            data = b"data: %d\n\n" % number
            writer.write(b"%x\r\n%s\r\n" % (len(data), data))
            await writer.drain()
            await asyncio.sleep(PAUSE)
        writer.write(b"0\r\n\r\n")
    elif name == "echo":
        (length,) = [line.partition(":")[2] for line in head.lower().split("\r\n") if line.startswith("content-length")]
        writer.write(f"HTTP/1.1 200 OK\r\ncontent-length:{length}\r\n\r\n".encode())
        left = int(length)
        while left > 0 and (data := await reader.read(65536)):
            left -= len(data)
            writer.write(data)
            await writer.drain()
    else:
        writer.write(b"HTTP/1.1 200 OK\r\ncontent-length: 0\r\n\r\n")
    await writer.drain()


async def accept(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    with contextlib.suppress(OSError, EOFError):
        await serve(reader, writer)
    writer.close()


async def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("--socket")
    options = parser.parse_args()
    server = await asyncio.start_unix_server(accept, options.socket)
    await server.serve_forever()


if __name__ == "__main__":
    asyncio.run(main())
