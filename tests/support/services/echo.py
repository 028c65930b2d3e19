"""A worker that returns the bytes of the request and the revision of its pipeline."""

import os

from mosec import Worker

REVISION = os.environ.get("REVISION", "").encode()


class Echo(Worker):
    zero_copy = True

    def deserialize(self, data):
        return data

    def serialize(self, data):
        return data

    def forward(self, data):
        return bytes(data) + REVISION
