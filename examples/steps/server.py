"""Serves a language model with continuous batching: requests join and leave the batch between two tokens."""

import os
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Annotated, Any

import msgspec
from language_model import Cache, LanguageModel, download
from numpy import ndarray
from tokenizers.decoders import DecodeStream

from mosec import Done, Server, StepWorker, ValidationError

# Maximum number of tokens of a prompt and its answer. Each needs 45 KiB in the cache.
CONTEXT_TOKENS = 512
# Tokens of a prompt that one step reads. Longer prompts take several steps, so that other answers continue meanwhile.
STEP_TOKENS = 64


class Request(msgspec.Struct):
    """The body of a request. README.md describes the fields."""

    prompt: Annotated[str, msgspec.Meta(max_length=10_000)]
    max_tokens: Annotated[int, msgspec.Meta(ge=1)] = 100
    logits: bool = False


@dataclass
class State:
    """A request between two steps."""

    request: Request
    #: Tokens that are not in the cache yet: first the prompt, later the latest token of the answer.
    unread: list[int]
    cache: Cache
    #: Keeps incomplete characters, because one character can need several tokens.
    decoder: DecodeStream
    answer_tokens: int = 0


class Generate(StepWorker):
    """Sends one line of JSON for each token."""

    resp_mime_type = "application/x-ndjson"

    def __init__(self) -> None:
        super().__init__()
        self.model = LanguageModel(Path(os.environ.get("SMOLLM_DIR") or download()))
        self.steps = 0

    def start(self, data: Any) -> State:
        try:
            request = msgspec.convert(data, Request)
        except msgspec.ValidationError as error:
            raise ValidationError(str(error)) from error
        tokens = self.model.encode_prompt(request.prompt)
        if len(tokens) >= CONTEXT_TOKENS:
            raise ValidationError(f"the prompt has {len(tokens)} tokens: use fewer than {CONTEXT_TOKENS}")
        return State(request, tokens, self.model.create_cache(CONTEXT_TOKENS), DecodeStream(skip_special_tokens=True))

    def step(self, states: Sequence[State]) -> list[Any]:
        self.steps += 1
        logits = self.model.predict([(state.cache, state.unread[:STEP_TOKENS]) for state in states])
        return [self.advance(state, row, len(states)) for state, row in zip(states, logits, strict=True)]

    def advance(self, state: State, logits: ndarray, batch: int) -> Any:
        """Returns the result of a step for one request."""
        del state.unread[:STEP_TOKENS]
        if state.unread:
            return None
        token = int(logits.argmax())
        if token == self.model.end_token:
            return Done()
        if state.cache.length == CONTEXT_TOKENS:
            # A returned error fails only this request. A raised one would fail the whole batch.
            return ValidationError(f"prompt and answer exceed {CONTEXT_TOKENS} tokens: reduce the prompt or max_tokens")
        state.unread.append(token)
        state.answer_tokens += 1
        part = {"text": state.decoder.step(self.model.tokenizer, token) or "", "step": self.steps, "batch": batch}
        if state.request.logits:
            part["logits"] = logits.tolist()
        return Done(part) if state.answer_tokens == state.request.max_tokens else part


if __name__ == "__main__":
    server = Server()
    # Threads of NumPy wait for each other in loops, so more than one is slow on a busy machine.
    server.append_worker(Generate, max_batch_size=8, timeout=120, preload=True, env=[{"OPENBLAS_NUM_THREADS": "1"}])
    server.run()
