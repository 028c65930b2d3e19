"""Writes a LoRA adapter with random weights for each tenant, so that you can try the service without training."""

import argparse
import copy
from pathlib import Path

from lora_model import load_base


def make_adapters(directory: Path, tenants: list[str]) -> None:
    import torch
    from peft import LoraConfig, get_peft_model

    torch.manual_seed(0)
    base = load_base()
    for tenant in tenants:
        base.classifier.reset_parameters()
        config = LoraConfig(task_type="SEQ_CLS", r=8, init_lora_weights=False)
        get_peft_model(copy.deepcopy(base), config).save_pretrained(directory / tenant, save_embedding_layers=False)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("tenants", nargs="+")
    make_adapters(Path("adapters"), parser.parse_args().tenants)
