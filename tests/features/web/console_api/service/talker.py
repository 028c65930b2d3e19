"""A worker that prints and returns each request."""

from mosec import Worker


class Talker(Worker):
    def forward(self, data: str) -> str:
        print(data, flush=True)
        return data
