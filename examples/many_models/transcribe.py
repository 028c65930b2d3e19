"""Serves Whisper from the speech example with the model files that the node has downloaded."""

import os
import sys
from collections.abc import Iterator
from pathlib import Path

from mosec import Context, Worker
from mosec.mixin import OpenAITranscriptionMixin, TranscriptionRequest

# The modules of that example import each other without a package name.
sys.path.append(str(Path(__file__).resolve().parents[1] / "speech"))


class Transcribe(OpenAITranscriptionMixin, Worker):
    def __init__(self) -> None:
        from speech import server

        os.environ["WHISPER_DIR"] = os.environ["MOSEC_MODEL_DIR"]
        self.whisper = server.Transcribe()

    def forward(self, request: TranscriptionRequest, ctx: Context) -> Iterator[object]:  # type: ignore[override]
        yield from self.whisper.forward(request, ctx)
