"""The conversations that the clients of `compare.py` hold. All sizes are in tokens of four bytes."""

import random
from dataclasses import dataclass


@dataclass(frozen=True)
class Conversation:
    system_prompt: str
    questions: list[str]


@dataclass(frozen=True)
class Workload:
    system_prompts: int
    system_tokens: int
    conversations: int
    turns: int = 1
    question_tokens: int = 50
    answer_tokens: int = 50
    # The system prompt with rank N is used in proportion to N to the power of minus this number.
    skew: float = 0
    clients: int = 24
    # The size of the cache of each simulated engine.
    cache_tokens: int = 32_000

    def generate(self, seed: int) -> list[Conversation]:
        generator = random.Random(seed)

        def text(tokens: int) -> str:
            # Each of these numbers is also one token of the counting model.
            return "".join(f" {number}" for number in generator.choices(range(100, 1000), k=tokens))

        prompts = [text(self.system_tokens) for _ in range(self.system_prompts)]
        weights = [rank**-self.skew for rank in range(1, len(prompts) + 1)]
        return [
            Conversation(prompt, [text(self.question_tokens) for _ in range(self.turns)])
            for prompt in generator.choices(prompts, weights, k=self.conversations)
        ]


SIMULATED = {
    "chats": Workload(1, 100, conversations=120, turns=8, question_tokens=200, answer_tokens=200),
    "many-prompts": Workload(48, 2000, conversations=1200),
    "skewed-prompts": Workload(96, 2000, conversations=1200, skew=1),
    "long-context": Workload(1, 18_000, conversations=48, turns=8, question_tokens=600, cache_tokens=64_000),
}
FOR_LLAMA = Workload(8, 1000, conversations=120, question_tokens=20, answer_tokens=4, clients=1)
