"""Returns each body unchanged, unless it is a command."""

import json
import time
from pathlib import Path

from mosec import Context, Server, ValidationError, Worker


class Mirror(Worker):
    def deserialize(self, data: bytes) -> bytes:
        if data == b'"fail"':
            raise ValidationError("as requested")
        return bytes(data)

    def serialize(self, data: bytes) -> bytes:
        return {b'"binary"': b"\xff", b'"text"': b"a\nb"}.get(data, data)

    def forward(self, bodies: list[bytes]) -> list[bytes]:
        for gate in (Path(json.loads(body)["gate"]) for body in bodies if b'"gate"' in body):
            gate.with_suffix(".reached").touch()
            while not gate.exists():
                time.sleep(0.01)
        return bodies


class Upper(Mirror):
    def serialize(self, data: bytes) -> bytes:
        return data.upper()


class Tenant(Worker):
    request_headers = ("x-tenant", "authorization")

    def forward(self, _: object, ctx: Context) -> dict[str, str]:
        return dict(ctx.headers)


if __name__ == "__main__":
    server = Server()
    server.append_worker(Mirror, max_batch_size=64, jobs=True)
    server.run()
