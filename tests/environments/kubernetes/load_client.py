"""Runs in a pod, sends requests without any retry, and prints the totals as a line of JSON twice a second.

Usage: load_client.py HOST PATH BODY_FILE EXPECTED_TEXT PAUSE_SECONDS
"""

import http.client
import json
import select
import signal
import sys
import threading
import time
from pathlib import Path

host, path, body_file, expected, pause = sys.argv[1:]
body = Path(body_file).read_bytes()
durations: list[float] = []
failures: list[str] = []


def send_requests(keeps_connection: bool) -> None:
    connection = http.client.HTTPConnection(host, timeout=60)
    while True:
        time.sleep(float(pause))
        # Like the pools of HTTP libraries, it does not use a connection that the server has closed.
        if connection.sock and (not keeps_connection or select.select([connection.sock], [], [], 0)[0]):
            connection.close()
        start = time.monotonic()
        try:
            connection.request("POST", path, body)
            response = connection.getresponse()
            text = response.read().decode(errors="replace")
            if response.status != 200 or expected not in text:
                raise http.client.HTTPException(f"{response.status} {text[:200]}")
            durations.append(time.monotonic() - start)
        except (OSError, http.client.HTTPException) as error:
            failures.append(f"{time.strftime('%T')} {keeps_connection=}: {error!r}")
            connection.close()


signal.signal(signal.SIGTERM, lambda *_: sys.exit(0))
for keeps_connection in (True, True, False, False):
    threading.Thread(target=send_requests, args=(keeps_connection,), daemon=True).start()
while True:
    totals = {
        "ok": len(durations),
        "slowest": max(durations, default=0),
        "failed": len(failures),
        "first": failures[:10],
    }
    print(json.dumps(totals), flush=True)
    time.sleep(0.5)
