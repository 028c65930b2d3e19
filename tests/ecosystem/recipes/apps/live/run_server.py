"""A WebSocket server that counts the bytes of each connection. It cannot start without PortAudio."""

import json
import os
import sys

import sounddevice
from websockets.sync.server import serve


def listen(connection):
    total, library = 0, sounddevice.get_portaudio_version()[1]
    for chunk in connection:
        total += len(chunk)
        connection.send(json.dumps({"bytes": total, "library": library, "pid": os.getpid()}))


with serve(listen, "127.0.0.1", int(sys.argv[-1])) as server:
    server.serve_forever()
