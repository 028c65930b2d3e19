"""There are no remote functions, so a stage takes the place of the task."""

from mosec import Handle, Runtime, Server, Worker


class Motto(Worker):
    def forward(self, _: None) -> str:
        return "keep going"


class Shout(Worker):
    def forward(self, text: str) -> str:
        return text.upper()


class Banner(Worker):
    def __init__(self, motto: Handle, shout: Handle) -> None:
        self.motto = motto
        self.shout = shout

    async def forward(self, _: dict) -> str:
        return await self.shout(await self.motto(None))


server = Server()
server.append_worker(Banner, calls={"motto": Runtime(Motto), "shout": Runtime(Shout)})

if __name__ == "__main__":
    server.run()
