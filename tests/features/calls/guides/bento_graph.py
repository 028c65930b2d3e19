"""Two models write drafts at the same time, and a third rates each draft."""

import asyncio

from mosec import Handle, Runtime, Server, Worker


class Long(Worker):
    def forward(self, start: str) -> str:
        return f"{start} all day"


class Short(Worker):
    def forward(self, start: str) -> str:
        return f"{start} now"


class Rate(Worker):
    def forward(self, draft: str) -> int:
        return len(draft.split())


class Drafts(Worker):
    def __init__(self, long: Handle, short: Handle, rate: Handle) -> None:
        self.long = long
        self.short = short
        self.rate = rate

    async def forward(self, start: str) -> list[dict]:
        drafts = await asyncio.gather(self.long(start), self.short(start))
        return [{"draft": draft, "rating": await self.rate(draft)} for draft in drafts]


server = Server()
long = Runtime(Long, gpus=1, memory="2GiB")
short = Runtime(Short, gpus=1, memory="2GiB")
rate = Runtime(Rate, cpus=1, memory="1GiB")
server.append_worker(Drafts, calls={"long": long, "short": short, "rate": rate}, cpus=1, memory="1GiB")

if __name__ == "__main__":
    server.run()
