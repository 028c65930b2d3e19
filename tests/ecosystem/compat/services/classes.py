"""Worker classes that create their objects in unusual ways, in a script with flags of its own."""

import abc
import argparse
import asyncio
import dataclasses

from mosec import Server, Worker

parser = argparse.ArgumentParser()
parser.add_argument("--name")
parser.add_argument("--forward")
options, _ = parser.parse_known_args()


class Base(Worker):
    def forward(self, data):
        return [*data, [self.value, self.stage]]


class Slots(Base):
    __slots__ = ("value",)

    def __init__(self):
        self.value = options.name


class New(Base):
    def __new__(cls):
        worker = super().__new__(cls)
        worker.value = options.forward
        return worker


@dataclasses.dataclass(slots=True)
class Data(Base):
    value: list[int] = dataclasses.field(default_factory=lambda: [3])


class Factory(abc.ABCMeta):
    def __call__(cls):
        return super().__call__(asyncio.run(asyncio.sleep(0, 4)))


class Made(Base, metaclass=Factory):
    def __init__(self, value):
        self.value = value


if __name__ == "__main__":
    server = Server()
    for worker in (Slots, New, Data, Made):
        server.append_worker(worker)
    server.run()
