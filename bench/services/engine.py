"""Serves the GGUF file in the variable `MODEL` with llama.cpp."""

import os
import shlex
from pathlib import Path

from mosec import Server

if __name__ == "__main__":
    server = Server()
    llama = Path(__file__).resolve().parents[2] / "tests/support/llama.py"
    server.append_engine(shlex.join(["python", str(llama), os.environ["MODEL"], "{socket}"]))
    server.run()
