"""A BentoML service that decodes an upload with FFmpeg."""

import os
import shutil
import subprocess
from pathlib import Path

import bentoml


def measure(audio):
    samples = subprocess.check_output(["ffmpeg", "-v", "error", "-i", audio, "-ar", "8000", "-f", "u8", "-"])
    return {"seconds": len(samples) / 8000, "program": shutil.which("ffmpeg"), "pid": os.getpid()}


@bentoml.service
class Transcriber:
    @bentoml.api
    def transcribe(self, audio: Path) -> dict:
        return measure(audio)

    @bentoml.task
    def transcribe_later(self, audio: Path) -> dict:
        return measure(audio)
