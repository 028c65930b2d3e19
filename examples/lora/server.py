"""Classifies texts with a LoRA adapter for each tenant. The adapters of a replica share one base model."""

import os
import re
from pathlib import Path

from lora_model import LoraModel

from mosec import Context, HTTPError, Server, ValidationError, Worker, batch_key


class Classify(Worker):
    request_headers = ("x-tenant",)

    def __init__(self, max_adapters: int) -> None:
        self.model = LoraModel(Path(os.environ["MOSEC_MODEL_DIR"]), max_adapters)

    @batch_key
    def tenant(self, text: str, ctx: Context) -> str:
        """Also checks the request, because an error in this method fails no other one."""
        name = ctx.headers.get("x-tenant", "")
        if not re.fullmatch(r"[a-z0-9-]{1,63}", name):  # the name becomes a path
            raise HTTPError(400, "expected the header x-tenant with lower-case letters, digits and hyphens")
        # A route without keys is open to all. If your service has keys, refuse `None` too.
        if ctx.key_name is not None and ctx.key_name.partition("_")[0] != name:
            raise HTTPError(403, f"the key {ctx.key_name} may not use the adapter of {name}")
        if not (self.model.directory / name).is_dir():
            raise HTTPError(404, f"the tenant {name} has no adapter")
        if not isinstance(text, str):
            raise ValidationError("expected a JSON string")
        return name

    def forward(self, texts: list[str], ctx: list[Context]) -> list[list[float]]:  # type: ignore[override]
        return self.model.predict(ctx[0].batch_key, texts)


if __name__ == "__main__":
    server = Server(requirements="requirements.txt")
    server.append_worker(
        Classify,
        args={"max_adapters": 16},
        model_files=[{"path": os.path.abspath(os.environ.get("LORA_ADAPTERS", "adapters"))}],
        replicas=2,
        max_batch_size=32,
        timeout=60,
        affinity="header:x-tenant",
        preload=True,
    )
    server.run()
