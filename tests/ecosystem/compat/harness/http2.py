"""An HTTP/2 client that sends several requests on one connection. It uses HTTP/2 without an upgrade from HTTP/1.1."""

import socket
from typing import Any

import h2.config
import h2.connection
import h2.events

from .wire import TIMEOUT, Response


class Http2Connection:
    """One HTTP/2 connection."""

    def __init__(self, port: int) -> None:
        self._socket = socket.create_connection(("127.0.0.1", port), timeout=TIMEOUT)
        self._state = h2.connection.H2Connection(h2.config.H2Configuration(header_encoding="utf-8"))
        self._state.initiate_connection()
        self._flush()

    def __enter__(self) -> "Http2Connection":
        return self

    def __exit__(self, *_: object) -> None:
        self._socket.close()

    def send(self, method: str, path: str, body: bytes | None = None) -> int:
        """Sends a request and returns its stream id. The body must fit into the initial flow-control window."""
        stream = self._state.get_next_available_stream_id()
        head = [(":method", method), (":path", path), (":scheme", "http"), (":authority", "localhost")]
        self._state.send_headers(stream, head, end_stream=body is None)
        if body is not None:
            size = self._state.max_outbound_frame_size
            for start in range(0, len(body), size):
                self._state.send_data(stream, body[start : start + size], end_stream=start + size >= len(body))
        self._flush()
        return stream

    def receive(self, stream: int) -> Response:
        """Reads until this stream has ended. Returns its response."""
        response = Response("no response")
        ended = False
        while not ended and (data := self._socket.recv(1 << 16)):
            for event in self._state.receive_data(data):
                ended = self._handle(event, response) or ended
            self._flush()
        return response

    def request(self, method: str, path: str, body: bytes | None = None) -> Response:
        return self.receive(self.send(method, path, body))

    def _handle(self, event: Any, response: Response) -> bool:
        """Adds an event to the response. Returns whether the stream has ended."""
        if isinstance(event, h2.events.ResponseReceived):
            response.headers = [(name, value) for name, value in event.headers if name != ":status"]
            response.status = int(dict(event.headers)[":status"])
        elif isinstance(event, h2.events.DataReceived):
            response.body += event.data
            self._state.acknowledge_received_data(event.flow_controlled_length, event.stream_id)
        elif isinstance(event, h2.events.StreamReset):
            response.status = "reset"
        return isinstance(event, h2.events.StreamEnded | h2.events.StreamReset)

    def _flush(self) -> None:
        self._socket.sendall(self._state.data_to_send())
