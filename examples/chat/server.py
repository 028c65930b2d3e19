from mosec import Server, Worker
from mosec.mixin import ChatRequest, OpenAIChatMixin


class Chat(OpenAIChatMixin, Worker):
    def __init__(self, model: str) -> None:
        from transformers import pipeline

        self.llm = pipeline("text-generation", model, dtype="float32")

    def forward(self, chat: ChatRequest):
        for text, is_end in self.generate(chat):
            if is_end:
                break
            yield text

    def generate(self, chat: ChatRequest):
        """Yields the text of each token, and whether it marks the end of the answer."""
        from tokenizers.decoders import DecodeStream
        from transformers import DynamicCache

        model, tokenizer, cache, decoder = self.llm.model, self.llm.tokenizer, DynamicCache(), DecodeStream()
        tokens = tokenizer.apply_chat_template(chat.messages, add_generation_prompt=True, return_tensors="pt").input_ids
        options = {"do_sample": chat.temperature >= 0.01, "temperature": chat.temperature, "top_p": chat.top_p}
        for _ in range(chat.fit(tokens.numel(), context=2048)):
            tokens = model.generate(tokens.to(model.device), past_key_values=cache, max_new_tokens=1, **options)
            token = int(tokens[0, -1])
            yield decoder.step(tokenizer.backend_tokenizer, token) or "", token == tokenizer.eos_token_id


if __name__ == "__main__":
    server = Server(requirements="requirements.txt")
    args = {"model": "HuggingFaceTB/SmolLM2-135M-Instruct"}  # or a directory
    server.append_worker(Chat, args=args, timeout=120, preload=True, route="/v1/chat/completions")
    server.run()
