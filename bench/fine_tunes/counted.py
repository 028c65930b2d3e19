"""The model of examples/lora, with counts in its results. Both servers use it with the same settings."""

import os
from pathlib import Path
from typing import Any

from lora_model import LoraModel

# Ray Serve requires this name.
HEADER = "serve_multiplexed_model_id"
REPLICAS, MAX_ADAPTERS, MAX_BATCH_SIZE, WAIT_MS = 4, 16, 32, 10


class CountedModel(LoraModel):
    def __init__(self) -> None:
        super().__init__(Path(os.environ["LORA_ADAPTERS"]), MAX_ADAPTERS)
        self._loads = 0
        (self.directory / f"ready-{os.getpid()}").touch()

    def load(self, tenant: str) -> None:
        self._loads += 1
        super().load(tenant)

    def answer(self, tenant: str, texts: list[str]) -> list[dict[str, Any]]:
        """Each result has its share of this call, and of the loads since the previous one."""
        results = self.predict(tenant, texts)
        shares, self._loads = {"calls": 1 / len(texts), "loads": self._loads / len(texts)}, 0
        return [{"result": result, **shares} for result in results]
