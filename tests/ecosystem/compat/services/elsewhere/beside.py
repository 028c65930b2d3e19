"""A stage in a directory that is not on Python's default search path."""

from typing import Any

from mosec import Worker


class Beside(Worker):
    def forward(self, data: Any) -> Any:
        return data
