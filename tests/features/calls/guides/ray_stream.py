"""A caller passes on the parts of its callee."""

from collections.abc import AsyncIterator, Iterator

from mosec import Handle, Runtime, Server, Worker


class Words(Worker):
    def forward(self, text: str) -> Iterator[str]:
        yield from text.split()


class Relay(Worker):
    def __init__(self, words: Handle) -> None:
        self.words = words

    async def forward(self, text: str) -> AsyncIterator[str]:
        async for word in self.words.stream(text):
            yield word


server = Server()
server.append_worker(Relay, calls={"words": Runtime(Words)})

if __name__ == "__main__":
    server.run()
