"""A pending result cannot be sent, so a callee that wants to work in the meantime makes the call itself."""

import asyncio

from mosec import Handle, Runtime, Server, Worker


class Clean(Worker):
    def forward(self, text: str) -> str:
        return text.strip()


class Label(Worker):
    def __init__(self, clean: Handle) -> None:
        self.clean = clean

    async def forward(self, item: dict[str, str]) -> str:
        if "cleaned" in item:
            return f"waited: {item['cleaned']}"
        text, _ = await asyncio.gather(self.clean(item["raw"]), asyncio.sleep(0.01))
        return f"overlapped: {text}"


class Entry(Worker):
    def __init__(self, clean: Handle, label: Handle) -> None:
        self.clean = clean
        self.label = label

    async def forward(self, data: dict) -> str:
        if data["overlap"]:
            return await self.label({"raw": data["text"]})
        return await self.label({"cleaned": await self.clean(data["text"])})


server = Server()
clean = Runtime(Clean)
server.append_worker(Entry, calls={"clean": clean, "label": Runtime(Label, calls={"clean": clean})})

if __name__ == "__main__":
    server.run()
