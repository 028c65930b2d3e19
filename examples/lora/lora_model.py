"""A base model with the LoRA adapters that were used last."""

import uuid
from collections import OrderedDict
from pathlib import Path
from typing import Any

BASE = "sentence-transformers/all-MiniLM-L6-v2"


def load_base() -> Any:
    from transformers import AutoModelForSequenceClassification

    return AutoModelForSequenceClassification.from_pretrained(BASE, num_labels=3)


class LoraModel:
    def __init__(self, directory: Path, max_adapters: int) -> None:
        """`directory`: has a subdirectory for each tenant, which `save_pretrained` has written."""
        import torch
        from peft import LoraConfig, get_peft_model
        from transformers import AutoTokenizer

        self.directory, self._max_adapters = directory, max_adapters
        self._tokenizer = AutoTokenizer.from_pretrained(BASE)
        # A model of peft needs at least one adapter. No request uses this one.
        self._model = get_peft_model(load_base(), LoraConfig(task_type="SEQ_CLS", r=1))
        self._model.to("cuda" if torch.cuda.is_available() else "cpu")
        #: The name in peft of each tenant's adapter, least recently used first.
        self.loaded: OrderedDict[str, str] = OrderedDict()

    def predict(self, tenant: str, texts: list[str]) -> list[list[float]]:
        """Returns the probability of each class for each text."""
        import torch

        if tenant not in self.loaded:
            self.load(tenant)
        self.loaded.move_to_end(tenant)
        if self._model.active_adapter != self.loaded[tenant]:
            self._model.set_adapter(self.loaded[tenant], inference_mode=True)
        # Only now, so that a broken adapter evicts no other one.
        if len(self.loaded) > self._max_adapters:
            self.unload(next(iter(self.loaded)))
        tokens = self._tokenizer(texts, padding=True, truncation=True, return_tensors="pt").to(self._model.device)
        with torch.inference_mode():
            return list(self._model(**tokens).logits.softmax(-1).tolist())

    def load(self, tenant: str) -> None:
        # The name becomes an attribute of modules, so that of a tenant such as "training" would collide.
        name = uuid.uuid4().hex
        try:
            self._model.load_adapter(str(self.directory / tenant), name)
        except BaseException:
            if name in self._model.peft_config:  # peft adds the layers before it reads their weights
                self._model.delete_adapter(name)
            raise
        self.loaded[tenant] = name

    def unload(self, tenant: str) -> None:
        self._model.delete_adapter(self.loaded.pop(tenant))
