"""Compares a query with texts, using Triton's client for gRPC."""

import argparse

import numpy as np
import tritonclient.grpc as triton
from tokenizers import Tokenizer

FIELDS = {"input_ids": "ids", "attention_mask": "attention_mask", "token_type_ids": "type_ids"}


def embed(address: str, texts: list[str]) -> np.ndarray:
    """Returns a vector of length 1 for each text."""
    tokenizer = Tokenizer.from_pretrained("Xenova/all-MiniLM-L6-v2")
    # Only requests of the same length share a batch, so use few different lengths.
    tokenizer.enable_padding(pad_to_multiple_of=16)
    tokens = tokenizer.encode_batch(texts)
    arrays = {name: np.array([getattr(each, field) for each in tokens], np.int64) for name, field in FIELDS.items()}
    inputs = [triton.InferInput(name, each.shape, "INT64").set_data_from_numpy(each) for name, each in arrays.items()]
    with triton.InferenceServerClient(address) as client:
        states = client.infer("minilm", inputs).as_numpy("last_hidden_state")
    vectors = (states * arrays["attention_mask"][..., None]).sum(axis=1)
    return np.asarray(vectors / np.linalg.norm(vectors, axis=1, keepdims=True))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("query")
    parser.add_argument("texts", nargs="+")
    parser.add_argument("--address", default="127.0.0.1:8000")
    options = parser.parse_args()
    query, *vectors = embed(options.address, [options.query, *options.texts])
    for text, vector in zip(options.texts, vectors, strict=True):
        print(f"{query @ vector:.2f} {text}")


if __name__ == "__main__":
    main()
