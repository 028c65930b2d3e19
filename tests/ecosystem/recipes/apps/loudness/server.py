"""A MOSEC service with two stages, which finds the peak of 16-bit audio."""

import numpy

from mosec import Server, Worker


class Decode(Worker):
    def deserialize(self, data):
        return numpy.frombuffer(data, "<i2")

    def forward(self, samples):
        return abs(samples)


class Peak(Worker):
    def forward(self, batch):
        return [int(samples.max()) for samples in batch]


if __name__ == "__main__":
    server = Server()
    server.append_worker(Decode, num=2, timeout=60)
    server.append_worker(Peak, num=2, max_batch_size=4, timeout=60)
    server.run()
