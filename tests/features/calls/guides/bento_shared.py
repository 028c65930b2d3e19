"""Two models in one process, with three routes. A worker does not see its path, so each route has a small caller."""

from mosec import Handle, Runtime, Server, Worker


class Models(Worker):
    def forward(self, item: tuple[str, str]) -> str | dict[str, str]:
        method, text = item
        if method == "both":
            return {"upper": text.upper(), "lower": text.lower()}
        return text.upper() if method == "upper" else text.lower()


class Endpoint(Worker):
    def __init__(self, models: Handle, method: str) -> None:
        self.models = models
        self.method = method

    async def forward(self, text: str) -> str | dict[str, str]:
        return await self.models((self.method, text))


server = Server()
models = Runtime(Models, gpus=1, memory="2GiB", timeout=30)
for method in ("upper", "lower", "both"):
    server.append_worker(Endpoint, args={"method": method}, calls={"models": models}, route=f"/{method}")

if __name__ == "__main__":
    server.run()
