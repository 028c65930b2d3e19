"""Converts the stage's model files to GGUF, and then becomes `llama-server` with the arguments of this script."""

import os
import sys
import tempfile
from pathlib import Path

from chat_engine.chat_model import convert

if __name__ == "__main__":
    # Each engine has its own temporary directory, which the agent deletes when the engine stops.
    model = Path(tempfile.gettempdir(), "model.gguf")
    convert(Path(os.environ["MOSEC_MODEL_DIR"]), model)
    os.execvp("llama-server", ["llama-server", "--model", str(model), *sys.argv[1:]])
