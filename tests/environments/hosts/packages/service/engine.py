"""An engine for Python 3.8 and later that describes its interpreter."""

import json
import os
import sys
from http.server import BaseHTTPRequestHandler, HTTPServer
from importlib.util import find_spec


class Handler(BaseHTTPRequestHandler):
    def do_GET(self):
        modules = [name for name in ("mosec", "local") if find_spec(name)]
        found = {"prefix": sys.prefix, "minor": sys.version_info[1], "modules": modules, "a": os.environ.get("A")}
        self.send_response(200)
        self.end_headers()
        self.wfile.write(json.dumps(found).encode())


HTTPServer(("127.0.0.1", int(sys.argv[1])), Handler).serve_forever()
