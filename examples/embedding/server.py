from mosec import Server, Worker
from mosec.mixin import OpenAIEmbeddingsMixin


class Embed(OpenAIEmbeddingsMixin, Worker):
    max_batch_cost = 1536  # characters, including padding: about 512 tokens

    def __init__(self, model: str) -> None:
        from sentence_transformers import SentenceTransformer

        self.model = SentenceTransformer(model)

    def forward(self, texts: list[str]):
        return self.model.encode(texts, batch_size=len(texts))

    def count_tokens(self, texts: list[str]) -> int:
        return sum(map(len, self.model.tokenizer(texts, truncation=True).input_ids))


if __name__ == "__main__":
    server = Server(requirements="requirements.txt")
    args = {"model": "sentence-transformers/all-MiniLM-L6-v2"}  # or a directory
    route = "/v1/embeddings"
    server.append_worker(Embed, route=route, args=args, max_batch_size=64, timeout=120, preload=True, jobs=True)
    server.run()
