"""Draws images with Stable Diffusion. The prompts with the same size and steps share each run of the model."""

import io
import os
import random
from typing import Annotated, Any

from msgspec import Meta, Struct, field

from mosec import Context, Server, Worker, batch_key
from mosec.mixin import TypedMsgPackMixin

MODEL = "stable-diffusion-v1-5/stable-diffusion-v1-5"
# The model reads less than this. The rest of a prompt would only keep the tokenizer busy.
MAX_CHARACTERS = 2000
Pixels = Annotated[int, Meta(ge=8, le=1024, multiple_of=8)]


class Request(Struct, forbid_unknown_fields=True):
    prompt: str
    seed: Annotated[int, Meta(ge=0, lt=2**32)] = field(default_factory=lambda: random.getrandbits(32))
    width: Pixels | None = None
    height: Pixels | None = None
    steps: Annotated[int, Meta(ge=1, le=100)] | None = None


class Draw(TypedMsgPackMixin, Worker):
    def __init__(self, steps: int) -> None:
        import torch
        from diffusers import DiffusionPipeline

        device, dtype = ("cuda", torch.float16) if torch.cuda.is_available() else ("cpu", torch.float32)
        model = os.environ.get("MOSEC_MODEL_DIR", MODEL)
        self.pipeline = DiffusionPipeline.from_pretrained(model, dtype=dtype).to(device)
        self.pipeline.set_progress_bar_config(disable=True)
        self.steps = steps
        # The warm-up. On a GPU it is a full batch, so that a lack of memory fails the start and not a request.
        self.example = ["a lighthouse at dawn"] * (self.max_batch_size if device == "cuda" else 1)

    @batch_key
    def settings(self, item: str | Request) -> tuple[int | None, int | None, int]:
        """A run of the model has one width, height and number of steps. Without a size, the model chooses it."""
        request = Request(item) if isinstance(item, str) else item
        return request.width or request.height, request.height or request.width, request.steps or self.steps

    def forward(self, batch: list[str | Request], ctx: list[Context]) -> list[bytes]:
        import torch

        def after_step(pipeline: Any, step: int, _timestep: int, tensors: dict[str, Any]) -> dict[str, Any]:
            for context in ctx:
                context.progress((step + 1) / pipeline.num_timesteps)
            # diffusers documents this attribute as the way to skip the remaining steps.
            pipeline._interrupt = all(context.cancelled() for context in ctx)
            return tensors

        requests = [Request(item) if isinstance(item, str) else item for item in batch]
        width, height, steps = ctx[0].batch_key
        images = self.pipeline(
            prompt=[request.prompt[:MAX_CHARACTERS] for request in requests],
            # With a generator for each request, an image does not depend on the rest of its batch.
            generator=[torch.Generator().manual_seed(request.seed) for request in requests],
            width=width,
            height=height,
            num_inference_steps=steps,
            callback_on_step_end=after_step,
        ).images
        files = [io.BytesIO() for _ in images]
        for image, file in zip(images, files, strict=True):
            image.save(file, "JPEG", quality=90)
        return [file.getvalue() for file in files]


if __name__ == "__main__":
    weights = os.environ.get("DIFFUSION_WEIGHTS")
    server = Server(requirements="requirements.txt")
    server.append_worker(
        Draw,
        args={"steps": int(os.environ.get("DIFFUSION_STEPS", 25))},
        model_files=[{"path": os.path.abspath(weights)}] if weights else [],
        max_batch_size=4,
        max_wait_time=100,
        timeout=1800,  # A CPU needs minutes for a batch.
        preload=True,
        jobs=True,
    )
    server.run()
