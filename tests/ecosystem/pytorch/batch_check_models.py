"""MiniLM and ResNet, with and without the usual faults in batches."""

import io

import torch
from PIL import Image

from mosec import Upload, Worker

MINILM = "sentence-transformers/all-MiniLM-L6-v2"
RESNET = "timm/resnet18.a1_in1k"


class MiniLM(Worker):
    """Each request names its fault, so that one process serves all tests."""

    def __init__(self):
        from transformers import AutoModel, AutoTokenizer

        self.tokenizer = AutoTokenizer.from_pretrained(MINILM)
        self.model = AutoModel.from_pretrained(MINILM).requires_grad_(False)
        self.half_model = AutoModel.from_pretrained(MINILM).requires_grad_(False).half()

    def forward(self, texts, ctx):
        variant = ctx[0].query["variant"]
        if variant == "swapped":
            texts = sorted(texts, key=len)
        tokens = self.tokenizer(texts, padding=True, return_tensors="pt")
        mask = tokens["attention_mask"][..., None]
        if variant == "no-attention-mask":
            del tokens["attention_mask"]
        if variant == "mean-with-padding":
            mask = torch.ones_like(mask)
        model = self.half_model if variant == "float16" else self.model
        states = model.train(variant == "no-eval")(**tokens).last_hidden_state
        return torch.nn.functional.normalize((states * mask).sum(dim=1)).tolist()


class ResNet(Worker):
    def __init__(self):
        import timm

        self.model = timm.create_model(f"hf-hub:{RESNET}", pretrained=True).requires_grad_(False)
        self.weights = {name: tensor.clone() for name, tensor in self.model.state_dict().items()}
        # Small pictures keep the tests short.
        self.transform = timm.data.create_transform(input_size=64)

    def forward(self, files: list[Upload], ctx):
        variant = ctx[0].query["variant"]
        images = torch.stack([self.transform(Image.open(io.BytesIO(file.data))) for file in files])
        # Training changes the statistics of the normalization.
        self.model.to(torch.float32).load_state_dict(self.weights)
        dtype = torch.float16 if variant == "float16" else torch.float32
        return self.model.to(dtype).train(variant == "no-eval")(images.to(dtype)).softmax(dim=1).tolist()
