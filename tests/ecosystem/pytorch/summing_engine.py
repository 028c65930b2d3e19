"""An engine whose ranks sum a tensor with `torch.distributed`. Each contributes the number times `10 ** rank`."""

import sys
from http.server import BaseHTTPRequestHandler, HTTPServer

import torch
import torch.distributed as distributed


def step(number: int) -> int:
    tensor = torch.tensor([number])
    distributed.broadcast(tensor, src=0)
    tensor *= 10 ** distributed.get_rank()
    distributed.all_reduce(tensor)
    return int(tensor.item())


class Handler(BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        body = b"" if self.path == "/health" else str(step(int(self.path.rpartition("/")[2]))).encode()
        self.send_response(200)
        self.send_header("content-length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)


if __name__ == "__main__":
    rank, leader, port = int(sys.argv[1]), sys.argv[2], int(sys.argv[3])
    distributed.init_process_group("gloo", init_method=f"tcp://{leader}", rank=rank, world_size=2)
    if rank == 0:
        HTTPServer(("127.0.0.1", port), Handler).serve_forever()
    while True:
        step(0)
