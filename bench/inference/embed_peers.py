"""Serves the model of services/embed.py with MOSEC or LitServe, in the way that their manuals show."""

import argparse
import itertools
import os
import site
from typing import Any

# The environment of MOSEC has no PyTorch.
site.addsitedir(os.environ["MODEL_PACKAGES"])

MODEL = "sentence-transformers/all-MiniLM-L6-v2"
# Variables, because worker processes also need them.
PEER = os.environ["PEER"]
BATCH_SIZE = int(os.environ["BATCH_SIZE"])
# `encode` sorts its texts by length, and passes this many to the model at once. 32 is its default.
ENCODE_SIZE = int(os.environ.get("ENCODE_SIZE", "32"))


def load_model() -> Any:
    from sentence_transformers import SentenceTransformer  # slow, and only workers need it

    return SentenceTransformer(MODEL)


def embed(model: Any, data: Any) -> Any:
    """Returns the vectors of one request, or of each request of a batch."""
    if BATCH_SIZE == 1:
        return model.encode(data, batch_size=ENCODE_SIZE).tolist()
    vectors = iter(model.encode([text for texts in data for text in texts], batch_size=ENCODE_SIZE).tolist())
    return [list(itertools.islice(vectors, len(texts))) for texts in data]


if PEER == "mosec":
    import mosec

    class Embed(mosec.Worker):
        def __init__(self) -> None:
            self.model = load_model()

        def forward(self, data: Any) -> Any:
            return embed(self.model, data)

else:
    import litserve
    from fastapi import Request

    class Api(litserve.LitAPI):
        def setup(self, device: str) -> None:
            self.model = load_model()

        def decode_request(self, request: Request) -> Any:
            return request

        def predict(self, data: Any) -> Any:
            return embed(self.model, data)


if __name__ == "__main__":
    if PEER == "mosec":
        server = mosec.Server()
        server.append_worker(Embed, max_batch_size=BATCH_SIZE)
        server.run()
    else:
        parser = argparse.ArgumentParser(description=__doc__)
        parser.add_argument("--port", type=int, required=True)
        parser.add_argument("--queue-timeout", type=float, default=False, help="seconds that a request may wait")
        options = parser.parse_known_args()[0]
        api = Api(max_batch_size=BATCH_SIZE, batch_timeout=0.01 if BATCH_SIZE > 1 else 0, api_path="/inference")
        litserve.LitServer(api, accelerator="cpu", timeout=options.queue_timeout).run(
            host="127.0.0.1", port=options.port, log_level="warning", generate_client_file=False
        )
