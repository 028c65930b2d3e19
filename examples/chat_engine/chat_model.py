"""Downloads SmolLM2 and converts it to GGUF, the file format of llama.cpp."""

import argparse
import json
from pathlib import Path

import gguf
import ml_dtypes  # noqa: F401 (adds bfloat16, the type of the weights, to NumPy)
import numpy
from huggingface_hub import hf_hub_download
from safetensors.numpy import load_file

REPOSITORY = "HuggingFaceTB/SmolLM2-135M-Instruct"
REVISION = "12fd25f77366fa6b3b4b768ec3050bf629380bac"
FILES = ("config.json", "model.safetensors", "tokenizer.json", "tokenizer_config.json")


def download() -> Path:
    """Returns the directory of the model. Needs the network only for files that are not cached."""
    paths = [hf_hub_download(REPOSITORY, name, revision=REVISION) for name in FILES]
    return Path(paths[0]).parent


def convert(directory: Path, target: Path) -> None:
    """Writes the SmolLM2 model of a directory to a GGUF file."""
    config = json.loads((directory / "config.json").read_bytes())
    writer = gguf.GGUFWriter(target, "llama")
    writer.add_block_count(config["num_hidden_layers"])
    writer.add_context_length(config["max_position_embeddings"])
    writer.add_embedding_length(config["hidden_size"])
    writer.add_feed_forward_length(config["intermediate_size"])
    writer.add_head_count(config["num_attention_heads"])
    writer.add_head_count_kv(config["num_key_value_heads"])
    writer.add_layer_norm_rms_eps(config["rms_norm_eps"])
    writer.add_rope_freq_base(config["rope_theta"])
    add_tokenizer(writer, directory)

    names = gguf.get_tensor_name_map(gguf.MODEL_ARCH.LLAMA, config["num_hidden_layers"])
    head_size = config["hidden_size"] // config["num_attention_heads"]
    for name, weight in load_file(directory / "model.safetensors").items():
        if name.endswith(("q_proj.weight", "k_proj.weight")):
            # Positions rotate pairs of values. The model pairs the halves of a head, and llama.cpp adjacent values.
            weight = weight.reshape(-1, 2, head_size // 2, weight.shape[1]).swapaxes(1, 2).reshape(weight.shape)
        weight = weight.astype(numpy.float16 if weight.ndim == 2 else numpy.float32)
        writer.add_tensor(names.get_name(name, try_suffixes=[".weight"]), weight)

    writer.write_header_to_file()
    writer.write_kv_data_to_file()
    writer.write_tensors_to_file()
    writer.close()


def add_tokenizer(writer: gguf.GGUFWriter, directory: Path) -> None:
    tokenizer = json.loads((directory / "tokenizer.json").read_bytes())
    ids = tokenizer["model"]["vocab"]
    tokens = sorted(ids, key=ids.get)
    special = {token["content"] for token in tokenizer["added_tokens"]}
    writer.add_tokenizer_model("gpt2")
    writer.add_tokenizer_pre("smollm")
    writer.add_token_list(tokens)
    writer.add_token_types([gguf.TokenType.CONTROL if token in special else gguf.TokenType.NORMAL for token in tokens])
    gguf.SpecialVocab(directory, load_merges=True).add_to_gguf(writer)  # includes the chat template


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("target", type=Path, help="GGUF file to write")
    options = parser.parse_args()
    convert(download(), options.target)
