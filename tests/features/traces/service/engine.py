"""An engine that responds with the headers of the request."""

import json
import sys
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer


class Handler(BaseHTTPRequestHandler):
    has_dropped_request = False

    def do_POST(self) -> None:
        if b"drop" in self.rfile.read(int(self.headers["content-length"] or 0)) and not Handler.has_dropped_request:
            Handler.has_dropped_request = True
            return
        headers = {name: ",".join(self.headers.get_all(name, [])) for name in self.headers}
        body = json.dumps(headers | {"usage": {"prompt_tokens": 3, "completion_tokens": 5}}).encode()
        self.send_response_only(200)
        self.send_header("content-type", "application/json")
        self.send_header("content-length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def do_GET(self) -> None:
        self.do_POST()


ThreadingHTTPServer(("127.0.0.1", int(sys.argv[1])), Handler).serve_forever()
