"""A receiver of traces for tests. Decodes OTLP over HTTP with the messages of OpenTelemetry's own package."""

import gzip
import ssl
import threading
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any, Self

from opentelemetry.proto.collector.trace.v1.trace_service_pb2 import ExportTraceServiceRequest

from .waiting import WaitTimeout, wait_until


@dataclass
class Span:
    name: str
    trace: str
    id: str
    parent: str
    links: list[str]
    #: Those of the span and of its process.
    attributes: dict[str, Any]
    message: Any


class Receiver(ThreadingHTTPServer):
    def __init__(self, tls: ssl.SSLContext | None = None) -> None:
        super().__init__(("127.0.0.1", 0), _Handler)
        if tls:
            self.socket = tls.wrap_socket(self.socket, server_side=True)
        self.url = f"{'https' if tls else 'http'}://127.0.0.1:{self.server_port}"
        self.spans: list[Span] = []
        #: The headers of each request.
        self.requests: list[dict[str, str]] = []
        self.status = 200
        self.response = b""
        #: While it is cleared, requests hang.
        self.responds = threading.Event()
        self.responds.set()

    def __enter__(self) -> Self:
        threading.Thread(target=self.serve_forever, args=(0.02,), daemon=True).start()
        return self

    def __exit__(self, *_error: object) -> None:
        self.responds.set()
        self.shutdown()
        self.server_close()

    @property
    def env(self) -> dict[str, object]:
        """Variables with which the server and its workers export to this receiver without much delay."""
        return {"MOSEC_OTLP_ENDPOINT": self.url, "OTEL_EXPORTER_OTLP_ENDPOINT": self.url, "OTEL_BSP_SCHEDULE_DELAY": 50}

    def tree(self, trace: str) -> dict[str, Span]:
        """Returns the spans of a trace by paths such as `POST /a > call b`."""
        spans = {span.id: span for span in self.spans.copy() if span.trace == trace}

        def path(span: Span) -> str:
            return f"{path(spans[span.parent])} > {span.name}" if span.parent in spans else span.name

        return {path(span): span for span in spans.values()}

    def wait_for(self, trace: str, root: str, *paths: str) -> list[Span]:
        """Waits until a trace has a root span and these paths below it. Returns all of them."""
        expected = [root, *(f"{root} > {path}" for path in paths)]
        try:
            wait_until(lambda: self.tree(trace).keys() >= set(expected), str(expected))
        except WaitTimeout as error:
            error.add_note(f"found: {sorted(self.tree(trace))}")
            raise
        return [self.tree(trace)[path] for path in expected]


class _Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    server: Receiver

    def do_POST(self) -> None:
        body = self.rfile.read(int(self.headers["content-length"]))
        self.server.requests.append(dict(self.headers))
        self.server.responds.wait()
        is_valid = (self.path, self.headers["content-type"]) == ("/v1/traces", "application/x-protobuf")
        status = self.server.status if is_valid else 404
        if status == 200:
            self.server.spans.extend(_decode(gzip.decompress(body) if "content-encoding" in self.headers else body))
        self.send_response_only(status)
        self.send_header("content-length", str(len(response := self.server.response)))
        self.end_headers()
        self.wfile.write(response)


def _decode(body: bytes) -> Iterator[Span]:
    for process in ExportTraceServiceRequest.FromString(body).resource_spans:
        for span in (span for scope in process.scope_spans for span in scope.spans):
            ids = span.trace_id.hex(), span.span_id.hex(), span.parent_span_id.hex()
            attributes = _to_dict([*process.resource.attributes, *span.attributes])
            yield Span(span.name, *ids, [link.span_id.hex() for link in span.links], attributes, span)


def _to_dict(attributes: Iterable[Any]) -> dict[str, Any]:
    return {each.key: getattr(each.value, each.value.WhichOneof("value")) for each in attributes}
