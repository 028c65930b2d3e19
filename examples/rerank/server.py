"""Ranks documents by how well they answer a query. The documents of all requests share the batches of the model."""

from mosec import Server, Worker
from mosec.mixin import RerankMixin


class Rerank(RerankMixin, Worker):
    max_batch_cost = 1536  # characters, or about 512 tokens

    def __init__(self, model: str) -> None:
        from sentence_transformers import CrossEncoder
        from torch.nn import Sigmoid

        self.model = CrossEncoder(model, activation_fn=Sigmoid())

    def forward(self, pairs: list[tuple[str, str]]):
        return self.model.predict(pairs, batch_size=len(pairs))


if __name__ == "__main__":
    server = Server(requirements="requirements.txt")
    args = {"model": "cross-encoder/ms-marco-MiniLM-L6-v2"}  # or a directory
    server.append_worker(Rerank, args=args, max_batch_size=64, timeout=120, preload=True, route="/v1/rerank")
    server.run()
