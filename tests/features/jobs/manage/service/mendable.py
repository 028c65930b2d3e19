"""A worker that refuses a request until the file that it names exists."""

import os
import time
from pathlib import Path
from typing import Any

from mosec import Context, Server, ValidationError, Worker


class Mendable(Worker):
    def forward(self, data: Any, ctx: Context) -> Any:
        if "needs" in data and not Path(data["needs"]).exists():
            raise ValidationError(f"no {Path(data['needs']).name}")
        if "raise" in data:
            raise LookupError(f"{data['raise']}\nx-leak: {os.environ['TOKEN']}")
        while "hold" in data and not ctx.cancelled():
            time.sleep(0.01)
        return "x" * data["size"] if "size" in data else {**data, **ctx.query}


class Yielding(Mendable):
    def forward(self, data: Any, ctx: Context) -> Any:
        yield super().forward(data, ctx)


if __name__ == "__main__":
    server = Server()
    server.append_worker(Mendable, route="/a", jobs=True)
    server.run()
