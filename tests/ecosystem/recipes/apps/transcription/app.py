"""Needs Python 3.12 and FFmpeg, and manages its models below /v1/models."""

import os
import subprocess
from itertools import batched

from fastapi import FastAPI, UploadFile


def create_app():
    app = FastAPI()

    @app.post("/v1/audio/transcriptions")
    def transcribe(file: UploadFile):
        samples = subprocess.check_output(["ffmpeg", "-i", "-", "-ar", "8000", "-f", "u8", "-"], input=file.file.read())
        return {"text": f"{len(list(batched(samples, 8000)))} seconds", "pid": os.getpid()}

    @app.api_route("/v1/models/{name:path}", methods=["GET", "POST"])
    def model(name: str):
        return {"loaded": name}

    return app
