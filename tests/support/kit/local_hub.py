"""A model hub on the loopback address, with faults on request. Like the real one, it redirects for large files."""

import contextlib
import hashlib
import json
import threading
from collections import Counter
from dataclasses import dataclass, field
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.parse import parse_qs, unquote, urlsplit

LARGE_BYTES = 1000
PAGE_ENTRIES = 2


@dataclass
class Repo:
    name: str
    #: If set, only the list of files and README.md are public.
    token: str = ""
    commits: dict[str, dict[str, bytes]] = field(default_factory=dict)
    refs: dict[str, str] = field(default_factory=dict)
    #: For each of the next downloads of a large file: "cut", "hold", "change", "extend", "no range" or a status.
    faults: list[str | int] = field(default_factory=list)
    #: Lets a download with "hold" send its second half.
    release: threading.Event = field(default_factory=threading.Event)
    is_down: bool = False
    #: Seconds that the hub asks clients to wait, instead of responding.
    rate_limit: int = 0
    #: Contents from which the list takes its sizes and hashes, instead of the right ones.
    listed: dict[str, bytes] = field(default_factory=dict)
    requests: int = 0
    #: Bytes by path, without requests for only the first byte.
    sent: Counter[str] = field(default_factory=Counter)
    #: First byte of each download of a large file.
    starts: list[int] = field(default_factory=list)

    def commit(self, files: dict[str, bytes], ref: str = "main") -> str:
        commit = self.refs[ref] = hashlib.sha1(f"{self.name} {len(self.commits)}".encode()).hexdigest()
        self.commits[commit] = files
        return commit


class Server(ThreadingHTTPServer):
    """The hub, or without `storage` the server for its large files."""

    request_queue_size = 64

    def __init__(self, storage: "Server | None" = None) -> None:
        super().__init__(("127.0.0.1", 0), Handler)
        self.url, self.storage = f"http://127.0.0.1:{self.server_port}", storage
        self.repos: dict[str, Repo] = storage.repos if storage else {}
        threading.Thread(target=self.serve_forever, args=[0.05], daemon=True).start()

    def __exit__(self, *_error: object) -> None:
        self.shutdown()
        self.server_close()


class Handler(BaseHTTPRequestHandler):
    server: Server

    def log_message(self, *_arguments: object) -> None:
        pass

    def do_GET(self) -> None:
        url = urlsplit(self.path)
        parts = [unquote(part) for part in url.path.removeprefix("/api/models").removeprefix("/api").split("/")[1:]]
        length = 3 if url.path.removeprefix("/api").startswith(("/kernels/", "/datasets/", "/spaces/")) else 2
        action, revision, *path = parts[length:]
        if not (repo := self.server.repos.get("/".join(parts[:length]))):
            return self.respond(401)
        repo.requests += 1
        commit = repo.refs.get(revision, revision)
        if repo.is_down:
            self.respond(503)
        elif repo.rate_limit:
            self.respond(429, headers={"RateLimit": f'"api";r=0;t={repo.rate_limit}'})
        elif commit not in repo.commits:
            self.respond(404, headers={"X-Error-Code": "RevisionNotFound"})
        elif action == "revision":
            self.respond(200, json.dumps({"sha": commit}).encode())
        elif action == "tree":
            start = int(parse_qs(url.query).get("cursor", ["0"])[0])
            files, end = list((repo.commits[commit] | repo.listed).items()), start + PAGE_ENTRIES
            link = {"Link": f'<{self.server.url}{url.path}?cursor={end}>; rel="next"'} if files[end:] else {}
            self.respond(200, json.dumps([describe(*file) for file in files[start:end]]).encode(), link)
        elif self.command == "HEAD":
            content = repo.commits[commit]["/".join(path)]
            etag, size = hashlib.sha256(content).hexdigest(), str(len(content))
            self.respond(200, headers={"X-Repo-Commit": commit, "ETag": etag, "Content-Length": size})
        else:
            with contextlib.suppress(ConnectionError):
                self.resolve(repo, "/".join(path), repo.commits[commit])

    def do_HEAD(self) -> None:
        self.do_GET()

    def resolve(self, repo: Repo, path: str, files: dict[str, bytes]) -> None:
        storage, authorization = self.server.storage, self.headers["Authorization"]
        if not storage and authorization:
            self.respond(400)
        elif storage and repo.token and path != "README.md" and authorization != f"Bearer {repo.token}":
            self.respond(401)
        elif storage and len(files[path]) >= LARGE_BYTES:
            self.respond(302, headers={"Location": storage.url + self.path})
        elif self.headers["Range"] == "bytes=0-0":
            self.respond(206 if files[path] else 416, files[path][:1])
        else:
            self.download(repo, path, files[path], repo.faults.pop(0) if repo.faults and not storage else "")

    def download(self, repo: Repo, path: str, body: bytes, fault: str | int) -> None:
        if isinstance(fault, int):
            return self.respond(fault, headers={"Retry-After": "1"})
        first = 0
        if is_partial := self.headers["Range"] and fault != "no range":
            first, last = map(int, self.headers["Range"].removeprefix("bytes=").split("-"))
            body = body[first : last + 1]
        if not self.server.storage:
            repo.starts.append(first)
        if fault == "change":
            body = bytes([body[0] ^ 1]) + body[1:]
        elif fault == "extend":
            body += b"!"
        end = len(body) // 2 if fault in ("cut", "hold") else len(body)
        repo.sent[path] += end
        self.respond(206 if is_partial else 200, body[:end], {"Content-Length": str(len(body))})
        if fault == "hold" and repo.release.wait():
            repo.sent[path] += len(body) - end
            self.wfile.write(body[end:])

    def respond(self, status: int, body: bytes = b"", headers: dict[str, str] | None = None) -> None:
        self.send_response(status)
        for header in ({"Content-Length": str(len(body))} | (headers or {})).items():
            self.send_header(*header)
        self.end_headers()
        self.wfile.write(body)


def describe(path: str, content: bytes) -> dict[str, object]:
    entry = {"type": "file", "path": path, "size": len(content)}
    if len(content) >= LARGE_BYTES:
        return entry | {"oid": "0" * 40, "lfs": {"oid": hashlib.sha256(content).hexdigest()}}
    return entry | {"oid": hashlib.sha1(b"blob %d\0%b" % (len(content), content)).hexdigest()}
