"""Routes that share stages. Each stage adds its name to the payload."""

import argparse
from typing import Any

from common import make_error, write_note

from mosec import Runtime, Server, Worker


class Tagged(Worker):
    """Wraps the payload in the name of the stage and the name of the called method."""

    def deserialize(self, data: Any) -> str:
        return f"{self.stage}.in({bytes(data).decode()})"

    def serialize(self, data: str) -> bytes:
        return f"{self.stage}.out({data})".encode()

    def serialize_ipc(self, data: str) -> bytes:
        return f"{self.stage}.send({data})".encode()

    def deserialize_ipc(self, data: Any) -> str:
        if not isinstance(data, bytearray):
            raise TypeError(f"expected a bytearray, found {type(data)}")
        return f"{self.stage}.take({data.decode()})"

    def forward(self, data: Any) -> Any:
        if isinstance(data, list):
            write_note("batches", str(len(data)))
            return [self.process_item(item) for item in data]
        return self.process_item(data)

    def process_item(self, text: str) -> str:
        for kind in ("ClientError", "ValueError"):
            if f"{kind} in {self.stage}" in text:
                raise make_error(kind, text)
        return f"{self.stage}.forward({text})"


class First(Tagged):
    resp_mime_type = "text/first"


class Shared(Tagged):
    resp_mime_type = "text/shared"


class Last(Tagged):
    resp_mime_type = "text/last"


class Plain(Worker):
    """Uses the default codecs. Between stages, this is pickle."""

    def forward(self, data: Any) -> Any:
        return {"seen": data, "tuple": (1, 2), "bytes": b"\0"} if isinstance(data, int) else data

    def serialize(self, data: Any) -> bytes:
        return repr(data).encode()


class Unpicklable(Worker):
    def forward(self, data: Any) -> Any:
        return lambda: data


if __name__ == "__main__":
    parser = argparse.ArgumentParser()
    parser.add_argument("--appended", action="store_true")
    args, _ = parser.parse_known_args()
    server = Server()
    if args.appended:
        server.append_worker(First, route=["/a", "/b"])
        server.append_worker(Shared, max_batch_size=4, max_wait_time=300, route="/a")
        server.append_worker(Last, route=["/b", "/a"])
        server.append_worker(Shared, route="/c")
    else:
        unused = Runtime(First)
        first, shared, last = Runtime(First), Runtime(Shared, max_batch_size=4, max_wait_time=300), Runtime(Last)
        plain, again = Runtime(Plain), Runtime(Plain)
        server.register_runtime(
            {
                "/all": [first, shared, last],
                "/shared": [shared],
                "/shared/first": [shared, last],
                "/shared/last": [first, shared],
                "/pickled": [plain, again],
                "/unpicklable": [Runtime(Unpicklable), plain],
            }
        )
    server.run()
