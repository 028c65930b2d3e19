"""Classifies uploaded images. One stage decodes and scales them, so that the model gets batches without waiting."""

import io
from dataclasses import dataclass

from mosec import Server, Upload, ValidationError, Worker

MAX_PIXELS = 50_000_000


@dataclass
class Prediction:
    label: str
    score: float


class Preprocess(Worker):
    def __init__(self, model: str) -> None:
        import timm

        config = timm.data.resolve_model_data_config(timm.create_model(model))  # loads no weights
        self.transform = timm.data.create_transform(**config)

    def forward(self, file: Upload):
        from PIL import Image, ImageOps

        try:
            image = Image.open(io.BytesIO(file.data), formats=["JPEG", "PNG", "WEBP"])
            # The transform enlarges the short side, so a thin image needs much memory, too.
            if image.width * image.height > MAX_PIXELS or max(image.size) > 100 * min(image.size):
                raise ValidationError(f"the image has {image.width} x {image.height} pixels: scale or crop it")
            image = ImageOps.exif_transpose(image).convert("RGB")
        except (OSError, SyntaxError, ValueError, Image.DecompressionBombError) as error:
            raise ValidationError(f"expected a JPEG, PNG or WebP image: {error}") from None
        return self.transform(image)


class Classify(Worker):
    def __init__(self, model: str) -> None:
        import timm
        import torch

        self.device = "cuda" if torch.cuda.is_available() else "cpu"
        self.model = timm.create_model(model, pretrained=True).eval().requires_grad_(False).to(self.device)
        if names := self.model.pretrained_cfg.get("label_names"):
            self.labels = timm.data.CustomDatasetInfo(names)
        else:
            self.labels = timm.data.ImageNetInfo(timm.data.infer_imagenet_subset(self.model))

    def forward(self, images: list) -> list[list[Prediction]]:
        import torch

        scores = self.model(torch.stack(images).to(self.device)).softmax(dim=1).cpu()
        return [
            [Prediction(self.labels.index_to_description(index), row[index].item()) for index in best.tolist()]
            for row, best in zip(scores, scores.argsort(descending=True)[:, :5], strict=True)
        ]


if __name__ == "__main__":
    server = Server(requirements="requirements.txt")
    args = {"model": "hf-hub:timm/resnet18.a1_in1k"}  # or "local-dir:/path"
    server.append_worker(Preprocess, args=args, timeout=30, preload=True, route="/classify", jobs=True)
    server.append_worker(Classify, args=args, max_batch_size=16, timeout=30, preload=True, route="/classify")
    server.run()
