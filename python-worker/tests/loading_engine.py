"""An engine like Cog, whose health path names its state with status 200. Arguments: PORT STATE_FILE [HOST]."""

import http.server
import json
import sys
from pathlib import Path

STATE = Path(sys.argv[2])


class Handler(http.server.BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    checks = 0
    refusals = 0

    def do_GET(self) -> None:
        Handler.checks += self.path == "/health"
        self.reply(200, json.dumps({"status": STATE.read_text(), "checks": Handler.checks}).encode())

    def do_POST(self) -> None:
        """Refuses as many requests in a row as the query says, and then returns the body."""
        body = self.rfile.read(int(self.headers["content-length"]))
        if STATE.read_text() != "READY":
            self.reply(503, b"loading")
        elif Handler.refusals < int(self.path.partition("?")[2] or 0):
            Handler.refusals += 1
            self.reply(409, b"at capacity")
        else:
            Handler.refusals = 0
            self.reply(200, body)

    def reply(self, status: int, body: bytes) -> None:
        """Sends chunks so short that they divide each word."""
        self.send_response(status)
        self.send_header("transfer-encoding", "chunked")
        self.end_headers()
        size = max(3, len(body) // 20)
        pieces = [body[start : start + size] for start in range(0, len(body), size)]
        self.wfile.write(b"".join(b"%x\r\n%s\r\n" % (len(piece), piece) for piece in [*pieces, b""]))

    def log_message(self, *_arguments: object) -> None:
        pass


if __name__ == "__main__":
    host = sys.argv[3] if len(sys.argv) > 3 else "127.0.0.1"
    http.server.ThreadingHTTPServer((host, int(sys.argv[1])), Handler).serve_forever()
