"""Tests groups with the real errors and results of PyTorch."""

import json

from kit import Service

SCRIPT = """
import torch
from mosec import Server, Worker

class Allocate(Worker):
    def split_request(self, sizes):
        return sizes

    def cost(self, size):
        return torch.tensor(1)

    max_batch_cost = 8

    def forward(self, sizes):
        # More than the address space if the sizes add up to more than 2.
        torch.empty(1 if sum(sizes) <= 2 else 1 << 60, dtype=torch.uint8)
        return torch.tensor(sizes) * 10

    def join_results(self, sizes, rows):
        return [int(row) for row in rows]

if __name__ == "__main__":
    server = Server()
    server.append_worker(Allocate, max_batch_size=3, max_wait_time=60_000)
    server.run()
"""


def test_only_an_item_that_does_not_fit_alone_fails(tmp_path):
    (tmp_path / "server.py").write_text(SCRIPT)
    with Service(tmp_path, tmp_path / "server.py") as service:
        first, too_large, last = service.post_all("/inference", [b"[1, 2, 1, 1]", b"[1, 3]", b"[2, 2]"])
        assert [json.loads(first[2]), too_large[0], json.loads(last[2])] == [[10, 20, 10, 10], 500, [20, 20]]
        assert "forward ran out of memory with 3 items" in service.output
