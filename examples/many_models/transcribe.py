"""Serves Whisper from the speech example with the request and response of OpenAI's transcriptions."""

import os
import sys
from pathlib import Path

from msgspec import Struct

from mosec import Upload, Worker

# The modules of that example import each other without a package name.
sys.path.append(str(Path(__file__).resolve().parents[1] / "speech"))


class Recording(Struct):
    file: Upload


class Transcribe(Worker):
    def __init__(self) -> None:
        from speech import server

        os.environ["WHISPER_DIR"] = os.environ["MOSEC_MODEL_DIR"]
        self.whisper = server.Transcribe()

    def forward(self, data: Recording) -> dict[str, str]:
        return {"text": " ".join(segment["text"] for segment in self.whisper.forward(data.file.read()))}
