"""Writes a Llama model that counts, so that a client can check every token of a response.

The model continues a prompt that ends in " 41" with " 42 43 44", and a prompt without a final number with " 1 2 3".
After " 999", it starts again with " 1". It never stops, so requests need `max_tokens`.

The embedding of a number is its binary code, and the output layer maps this code to the next number. The layers between
them take the usual time, but their last matrices are zero. Their number and width therefore change only the speed.
"""

import argparse
import json
from dataclasses import dataclass
from pathlib import Path

import numpy
from tokenizers import Tokenizer, decoders, models, pre_tokenizers

LAST_NUMBER = 999
CONTEXT_TOKENS = 4096
HEAD_WIDTH = 64
NORM_EPSILON = 1e-5
# Makes all other tokens so unlikely that the usual sampling settings never select them.
OUTPUT_SCALE = 16
# Adds nothing to the messages, so that the last message decides the first number.
CHAT_TEMPLATE = "{% for message in messages %}{{ message['content'] }}{% endfor %}"

END = "<|end|>"
# Byte-level tokenizers write a space as "Ġ". The ID of a number is its value.
NUMBERS = [f"Ġ{number}" for number in range(1, LAST_NUMBER + 1)]
TOKENS = [END, *NUMBERS, *sorted(pre_tokenizers.ByteLevel.alphabet())]
MERGES = [(token[:-1], token[-1]) for token in NUMBERS]


def continuation(after: int, tokens: int) -> str:
    """Returns the text with which the model continues a prompt that ends in the number `after`."""
    return "".join(f" {(after + index) % LAST_NUMBER + 1}" for index in range(tokens))


@dataclass(frozen=True)
class CountingModel:
    layers: int = 2
    width: int = 128

    def write_gguf(self, path: Path) -> None:
        """Writes a file for llama.cpp."""
        import gguf  # not installed on all machines that need the other format

        writer = gguf.GGUFWriter(path, "llama")
        writer.add_block_count(self.layers)
        writer.add_context_length(CONTEXT_TOKENS)
        writer.add_embedding_length(self.width)
        writer.add_feed_forward_length(self.width)
        writer.add_head_count(self.width // HEAD_WIDTH)
        writer.add_layer_norm_rms_eps(NORM_EPSILON)
        writer.add_tokenizer_model("gpt2")
        writer.add_tokenizer_pre("gpt-2")
        writer.add_token_list(TOKENS)
        writer.add_token_types([gguf.TokenType.CONTROL if token == END else gguf.TokenType.NORMAL for token in TOKENS])
        writer.add_token_merges([" ".join(pair) for pair in MERGES])
        writer.add_bos_token_id(TOKENS.index(END))
        writer.add_eos_token_id(TOKENS.index(END))
        writer.add_chat_template(CHAT_TEMPLATE)
        names = gguf.get_tensor_name_map(gguf.MODEL_ARCH.LLAMA, self.layers)
        for name, weights in self._weights().items():
            writer.add_tensor(names.get_name(name, try_suffixes=[".weight"]), weights)
        writer.write_header_to_file()
        writer.write_kv_data_to_file()
        writer.write_tensors_to_file()
        writer.close()

    def write_hugging_face(self, directory: Path) -> None:
        """Writes a directory for vLLM and Transformers."""
        from safetensors.numpy import save_file

        directory.mkdir(parents=True, exist_ok=True)
        save_file(self._weights(), directory / "model.safetensors", {"format": "pt"})
        config = {
            "architectures": ["LlamaForCausalLM"],
            "model_type": "llama",
            "dtype": "float32",
            "num_hidden_layers": self.layers,
            "max_position_embeddings": CONTEXT_TOKENS,
            "hidden_size": self.width,
            "intermediate_size": self.width,
            "num_attention_heads": self.width // HEAD_WIDTH,
            "rms_norm_eps": NORM_EPSILON,
            "vocab_size": len(TOKENS),
            "bos_token_id": TOKENS.index(END),
            "eos_token_id": TOKENS.index(END),
        }
        (directory / "config.json").write_text(json.dumps(config))
        tokenizer = Tokenizer(models.BPE({token: index for index, token in enumerate(TOKENS)}, MERGES))
        tokenizer.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False)
        tokenizer.decoder = decoders.ByteLevel()
        tokenizer.save(str(directory / "tokenizer.json"))
        settings = {"tokenizer_class": "PreTrainedTokenizerFast", "eos_token": END, "chat_template": CHAT_TEMPLATE}
        (directory / "tokenizer_config.json").write_text(json.dumps(settings))

    def _weights(self) -> dict[str, numpy.ndarray]:
        """Returns the weights by their names in Transformers."""
        bits = numpy.arange(LAST_NUMBER.bit_length())
        # All tokens that " 1" follows have the code of zero: the last number, and those that are not numbers.
        values = numpy.arange(len(TOKENS))
        values[LAST_NUMBER:] = 0
        embedding = numpy.zeros((len(TOKENS), self.width))
        embedding[:, bits] = numpy.where(values[:, None] >> bits & 1, 1, -1)
        output = numpy.zeros_like(embedding)
        output[1 : LAST_NUMBER + 1] = embedding[:LAST_NUMBER] * OUTPUT_SCALE

        ones, identity = numpy.ones(self.width), numpy.eye(self.width)
        layer = {
            **dict.fromkeys(["input_layernorm", "post_attention_layernorm"], ones),
            **dict.fromkeys(["self_attn.q_proj", "self_attn.k_proj", "self_attn.v_proj"], identity / self.width),
            **dict.fromkeys(["mlp.gate_proj", "mlp.up_proj"], identity),
            **dict.fromkeys(["self_attn.o_proj", "mlp.down_proj"], numpy.zeros_like(identity)),
        }
        weights = {"model.embed_tokens": embedding, "model.norm": ones, "lm_head": output}
        for number in range(self.layers):
            weights |= {f"model.layers.{number}.{name}": array for name, array in layer.items()}
        return {f"{name}.weight": array.astype(numpy.float32) for name, array in weights.items()}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("output", type=Path, help="a file that ends in .gguf for llama.cpp, or a directory for vLLM")
    add_size_options(parser, CountingModel())
    options = parser.parse_args()
    model = CountingModel(options.layers, options.width)
    if options.output.suffix == ".gguf":
        model.write_gguf(options.output)
    else:
        model.write_hugging_face(options.output)


def add_size_options(parser: argparse.ArgumentParser, default: CountingModel) -> None:
    """Adds `--layers` and `--width`."""

    def layers(text: str) -> int:
        if int(text) < 1:
            raise argparse.ArgumentTypeError(f"expected at least 1, found {text}")
        return int(text)

    def width(text: str) -> int:
        if int(text) < 1 or int(text) % HEAD_WIDTH:
            raise argparse.ArgumentTypeError(f"expected a positive multiple of {HEAD_WIDTH}, found {text}")
        return int(text)

    parser.add_argument("--layers", type=layers, default=default.layers, help="default: %(default)s")
    parser.add_argument("--width", type=width, default=default.width, help="default: %(default)s")


if __name__ == "__main__":
    main()
