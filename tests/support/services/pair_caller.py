"""A stage that passes each request to its callee."""

from mosec import Handle, Worker


class Caller(Worker):
    def __init__(self, callee: Handle) -> None:
        self.callee = callee

    async def forward(self, data):
        return await self.callee(data)
