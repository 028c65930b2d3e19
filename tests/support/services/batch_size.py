"""A worker that responds with the size of its batch."""

from mosec import Worker


class Size(Worker):
    def forward(self, data):
        return [len(data)] * len(data)
