"""A PyTorch model that doubles numbers on a GPU, and reports which GPUs it sees."""

import os
from typing import Any

import torch

from mosec import Worker


class Double(Worker):
    def __init__(self) -> None:
        self.layer = torch.nn.Linear(1, 1, bias=False, device="cuda")
        torch.nn.init.constant_(self.layer.weight, 2)
        self.ballast = torch.ones(int(os.environ["BALLAST_BYTES"]), dtype=torch.uint8, device="cuda")

    @torch.inference_mode()
    def forward(self, data: list[float]) -> list[dict[str, Any]]:
        results = self.layer(torch.tensor(data, dtype=torch.float32, device="cuda")[:, None])
        gpus = {"variable": os.environ["CUDA_VISIBLE_DEVICES"], "devices": torch.cuda.device_count()}
        return [{"result": result, **gpus} for result in results.flatten().tolist()]
