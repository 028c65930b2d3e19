"""Converts between the connection of a request and an async `forward`."""

import asyncio
from collections.abc import Callable
from typing import Any, Protocol

from mosec._batching.forward import with_context
from mosec._independent.connection import Exchange, Input
from mosec.context import Context, RequestState
from mosec.worker import Worker


class Codec(Protocol):
    """The part of a `ConcurrentLoop` that depends on the format of requests and responses."""

    @property
    def create_exchange(self) -> Callable[[RequestState, Input, Worker, asyncio.Transport], Exchange]:
        """Creates the exchange of a request, which decodes it and encodes its response."""

    @property
    def forward(self) -> Callable[[Any, Context], Any]:
        """Calls the worker with a decoded request. The result is one that the exchange can encode."""


class PlainCodec:
    """Leaves the format to the methods of the worker, such as `deserialize`."""

    def __init__(self, worker: Worker) -> None:
        self.create_exchange = Exchange
        self.forward = with_context(worker.forward)
