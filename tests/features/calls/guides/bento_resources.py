"""Each callee has its own resources."""

from mosec import Handle, Runtime, Server, Worker


class Peak(Worker):
    def forward(self, pixels: list[int]) -> int:
        return max(pixels)


class Count(Worker):
    def forward(self, text: str) -> int:
        return len(text.split())


class Total(Worker):
    def forward(self, row: dict[str, int]) -> int:
        return sum(row.values())


class Report(Worker):
    def __init__(self, **models: Handle) -> None:
        self.models = models

    async def forward(self, data: dict) -> dict[str, int]:
        return {name: await model(data[name]) for name, model in self.models.items()}


server = Server()
pixels = Runtime(Peak, gpus=1, memory="2GiB")
text = Runtime(Count, cpus=2, memory="1GiB")
row = Runtime(Total, cpus=1, memory="512MiB")
server.append_worker(Report, calls={"pixels": pixels, "text": text, "row": row}, cpus=1, memory="1GiB")

if __name__ == "__main__":
    server.run()
