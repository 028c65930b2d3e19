"""The result of one configured callee is the item of the next."""

from mosec import Handle, Runtime, Server, Worker


class Cut(Worker):
    def __init__(self, length: int) -> None:
        self.length = length

    def forward(self, text: str) -> str:
        return text[: self.length]


class Mark(Worker):
    def __init__(self, suffix: str) -> None:
        self.suffix = suffix

    def forward(self, text: str) -> str:
        return text + self.suffix


class Shorten(Worker):
    def __init__(self, cut: Handle, mark: Handle) -> None:
        self.cut = cut
        self.mark = mark

    async def forward(self, text: str) -> str:
        return await self.mark(await self.cut(text))


server = Server()
server.append_worker(
    Shorten, calls={"cut": Runtime(Cut, args={"length": 4}), "mark": Runtime(Mark, args={"suffix": "..."})}
)

if __name__ == "__main__":
    server.run()
