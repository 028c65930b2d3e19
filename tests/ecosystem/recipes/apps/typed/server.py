"""A worker with a typed request."""

from pydantic import BaseModel

from mosec import Server, Worker


class Text(BaseModel):
    text: str


class Count(Worker):
    def forward(self, request: Text) -> dict[str, int]:
        return {"words": len(request.text.split())}


if __name__ == "__main__":
    server = Server()
    server.append_worker(Count, route="/count", replicas=2, timeout=60)
    server.run()
