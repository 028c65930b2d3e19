"""Reads and writes the facts about a request that one process passes to another.

A fact is a line `@name:value` among the headers of a request. No header of a client can have such a name.
crates/dispatch/src/request/fact.rs describes each fact, and no other file spells these names.
"""

from collections.abc import Mapping


class Fact:
    """One kind of line. Its methods take all header lines of a request, each with a line feed at its end."""

    def __init__(self, name: str) -> None:
        self.name = name
        self.encoded_name = name.encode()
        self._start = b"\n%b:" % self.encoded_name

    def find_line(self, lines: bytes) -> bytes:
        """Returns the first line with this fact, or no bytes."""
        # The added line feed moves all positions by one, so the result is the start of the name in `lines`.
        start = (b"\n" + lines).find(self._start)
        if start < 0:
            return b""
        return lines[start : lines.index(b"\n", start) + 1]

    def find(self, lines: bytes) -> str | None:
        """Returns the value of this fact. It is decoded as Latin-1, which preserves every byte."""
        line = self.find_line(lines)
        if not line:
            return None
        return line[len(self.encoded_name) + 1 : -1].decode("latin-1")


METHOD = Fact("@method")
QUERY = Fact("@query")
PATH = Fact("@path")
KEY_NAME = Fact("@key-name")
JOB = Fact("@job")
EXCEPTION = Fact("@exception")

# These HTTP headers replace two facts in a tunnel.
_JOB_HEADER = b"mosec-job-id"
_KEY_NAME_HEADER = b"mosec-key-name"
# The client's names of the headers that gateway/src/request/tunnel/worker/mod.rs moves.
_MOVED_HEADERS = {b"mosec-client-x-request-id": b"x-request-id", b"mosec-client-content-length": b"content-length"}


def from_http(
    method: bytes, target: bytes, headers: Mapping[bytes, bytes], is_key_name_trusted: bool
) -> list[tuple[bytes, bytes]]:
    """Returns the names and values of the facts of a request that has arrived through a tunnel.

    `is_key_name_trusted`: whether the node agent has confirmed that the header for it does not come from a client.
    """
    if method == b"HEAD":
        method = b"GET"
    facts = [(METHOD.encoded_name, method), (QUERY.encoded_name, target.partition(b"?")[2])]
    if _JOB_HEADER in headers:  # only the gateway can set it
        facts.append((JOB.encoded_name, headers[_JOB_HEADER]))
    if is_key_name_trusted and _KEY_NAME_HEADER in headers:
        facts.append((KEY_NAME.encoded_name, headers[_KEY_NAME_HEADER]))
    return facts


def client_headers(fields: list[tuple[bytes, bytes]]) -> list[tuple[bytes, bytes]]:
    """Returns the headers of a request in a tunnel, with the client's values for those that the gateway replaces.

    If the client has sent no `x-request-id`, that of the gateway stays, because programs for 0.4.0 may need one.
    """
    replaced = {_MOVED_HEADERS[name] for name, _ in fields if name in _MOVED_HEADERS} | {b"content-length"}
    return [(_MOVED_HEADERS.get(name, name), value) for name, value in fields if name not in replaced]
