"""Tiny packages, and a private index for them on loopback."""

import base64
import hashlib
import http.server
import threading
import zipfile
from pathlib import Path
from urllib.parse import quote

PASSWORD = "made-up-password"
# The password of the index `team`, which no node has.
TEAM_PASSWORD = "made-up@team-password"

# A build backend without dependencies. The package `built` reports the variable FLAVOUR of its build.
BACKEND = """
import os, zipfile
def build_wheel(directory, config_settings=None, metadata_directory=None):
    name = "built-1-py3-none-any.whl"
    with zipfile.ZipFile(os.path.join(directory, name), "w") as wheel:
        wheel.writestr("built.py", f"VALUE = {os.environ.get('FLAVOUR', 'plain')!r}")
        wheel.writestr("built-1.dist-info/METADATA", "Metadata-Version: 2.1\\nName: built\\nVersion: 1\\n")
        wheel.writestr("built-1.dist-info/WHEEL", "Wheel-Version: 1.0\\nRoot-Is-Purelib: true\\nTag: py3-none-any\\n")
        wheel.writestr("built-1.dist-info/RECORD", "")
    return name
build_editable = build_wheel
"""
BUILD_SYSTEM = '[build-system]\nrequires = []\nbuild-backend = "backend"\nbackend-path = ["."]\n'


def write_wheel(directory, name, version="1", value=None, metadata=(), module=None):
    """Writes a wheel with one module, whose VALUE is the version by default. Returns its path."""
    info = f"{name}-{version}.dist-info"
    files = {
        module or f"{name}.py": f"VALUE = {value or version!r}\n",
        f"{info}/METADATA": "\n".join(["Metadata-Version: 2.1", f"Name: {name}", f"Version: {version}", *metadata, ""]),
        f"{info}/WHEEL": "Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n",
    }
    files[f"{info}/RECORD"] = "".join(f"{file},,\n" for file in [*files, f"{info}/RECORD"])
    directory.mkdir(parents=True, exist_ok=True)
    path = directory / f"{name}-{version}-py3-none-any.whl"
    with zipfile.ZipFile(path, "w") as wheel:
        for file, text in files.items():
            wheel.writestr(zipfile.ZipInfo(file), text)
    return path


def sha256(path):
    return hashlib.sha256(path.read_bytes()).hexdigest()


class Indexes(http.server.ThreadingHTTPServer):
    """Serves each subdirectory of `directory` as an index. The indexes `private` and `team` need a password."""

    def __init__(self, directory: Path):
        super().__init__(("127.0.0.1", 0), _Handler)
        self.directory = directory
        self.requests = []
        self.on_request = lambda: None
        threading.Thread(target=self.serve_forever, daemon=True).start()

    def url(self, name, password=None):
        credentials = f"ci:{quote(password)}@" if password else ""
        return f"http://{credentials}127.0.0.1:{self.server_port}/{name}"


class _Handler(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        self.server.requests.append(self.path)
        index, *_, name = self.path.partition("?")[0].strip("/").split("/")
        directory = self.server.directory / index
        self.server.on_request()
        password = {"private": PASSWORD, "team": TEAM_PASSWORD}.get(index)
        authorization = "Basic " + base64.b64encode(f"ci:{password}".encode()).decode()
        if password and self.headers["authorization"] != authorization:
            return self._reply(401)
        if (directory / name).is_file():
            return self._reply(200, (directory / name).read_bytes(), "application/octet-stream")
        wheels = sorted(directory.glob(name.replace("-", "_") + "-*.whl"))
        links = "".join(f'<a href="{path.name}#sha256={sha256(path)}">{path.name}</a>' for path in wheels)
        return self._reply(200 if wheels else 404, f"<!DOCTYPE html>{links}".encode())

    do_HEAD = do_GET

    def _reply(self, status, body=b"", content_type="text/html"):
        self.send_response(status)
        self.send_header("content-type", content_type)
        self.send_header("content-length", str(len(body)))
        self.end_headers()
        if self.command == "GET":
            self.wfile.write(body)

    def log_message(self, *_):
        pass
