"""A handler for Inference Endpoints, which returns an array of NumPy."""

import os
from pathlib import Path

import numpy


class EndpointHandler:
    def __init__(self, path=""):
        assert (Path(path) / "handler.py").exists()

    def __call__(self, data):
        return {"scores": numpy.float32(data["inputs"]) * data["parameters"]["factor"], "pid": os.getpid()}
