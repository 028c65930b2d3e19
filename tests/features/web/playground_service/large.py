"""A worker whose types do not fit into the specification of a pipeline."""

from typing import Annotated

from msgspec import Meta, Struct

from mosec import Worker


class Order(Struct):
    item: Annotated[str, Meta(description="x" * 70_000)]


class Typed(Worker):
    def forward(self, order: Order) -> Order:
        return order
