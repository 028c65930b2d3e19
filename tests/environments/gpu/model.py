"""A PyTorch model that doubles numbers once on each of its GPUs, and reports which GPUs it sees."""

import os
from typing import Any

import torch

from mosec import Worker


class Double(Worker):
    example = [1.0]

    def __init__(self) -> None:
        self.devices = open_stand_ins() if "STAND_IN_CONTEXTS" in os.environ else open_gpus()
        self.layers = [torch.nn.Linear(1, 1, bias=False, device=device) for device in self.devices]
        for layer in self.layers:
            torch.nn.init.constant_(layer.weight, 2)
        size = int(os.environ["BALLAST_BYTES"])
        self.ballast = [torch.ones(size, dtype=torch.uint8, device=it) for it in self.devices if it != "cpu"]

    @torch.inference_mode()
    def forward(self, data: list[float]) -> list[dict[str, Any]]:
        results = torch.tensor(data, dtype=torch.float32)[:, None]
        for layer, device in zip(self.layers, self.devices, strict=True):
            results = layer(results.to(device))
        gpus = {"variable": os.environ["CUDA_VISIBLE_DEVICES"], "devices": len(self.devices)}
        return [{"result": result, **gpus} for result in results.flatten().tolist()]


def open_gpus() -> list[str]:
    torch.cuda.init()  # raises an error with the cause if there is no usable GPU
    return [f"cuda:{number}" for number in range(torch.cuda.device_count())]


def open_stand_ins() -> list[str]:
    """Records in the stand-in for the driver that this process uses its GPUs, whose UUIDs begin with their numbers."""
    uuids = os.environ["CUDA_VISIBLE_DEVICES"].split(",")
    with open(os.environ["STAND_IN_CONTEXTS"], "a") as contexts:
        contexts.writelines(f"{uuid.removeprefix('GPU-')[0]} {os.getpid()}\n" for uuid in uuids)
    return ["cpu"] * len(uuids)
