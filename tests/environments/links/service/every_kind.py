"""A route for each kind of traffic on a link. Callers run on the node in the first argument, all else on the second."""

import sys

from mosec import Runtime, Server, WebSocketWorker, Worker


class Echo(Worker):
    def __init__(self):
        print("the model has loaded")

    def deserialize(self, data):
        return data

    def serialize(self, data):
        return bytes(data)

    def forward(self, data):
        return data


class Count(Worker):
    def forward(self, data):
        yield from range(data)


class Double(Worker):
    def forward(self, data):
        return 2 * data


class Caller(Worker):
    def __init__(self, double):
        self.double = double

    async def forward(self, data):
        return await self.double(data)


class Shout(WebSocketWorker):
    async def forward(self, messages):
        async for text in messages:
            yield text.upper()


if __name__ == "__main__":
    near, far = ({"node_selector": {"node": node}, "timeout": 100} for node in sys.argv[1:3])
    server = Server(max_request_size="128MiB", timeout="100s")
    server.append_worker(Echo, route="/echo", jobs=True, **far)
    server.append_worker(Count, route="/count", **far)
    server.append_worker(Caller, route="/call", calls={"double": Runtime(Double, **far)}, **near)
    server.append_worker(Shout, route="/shout", **far)
    server.run()
