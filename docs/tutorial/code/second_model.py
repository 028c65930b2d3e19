from pydantic import BaseModel

from mosec import Server, Worker

ANSWERS = [
    "Orders arrive within three working days.",
    "Shipping is free for orders above 50 euros.",
    "You can return an item within 30 days for a full refund.",
    "You can pay by credit card or bank transfer.",
    "To reset your password, open the account settings.",
]


class Request(BaseModel):
    question: str


class Search(Worker):
    def __init__(self) -> None:
        from sentence_transformers import SentenceTransformer

        self.model = SentenceTransformer("sentence-transformers/all-MiniLM-L6-v2")
        self.vectors = self.model.encode(ANSWERS)

    def forward(self, requests: list[Request]) -> list[tuple]:
        questions = [request.question for request in requests]
        scores = self.model.encode(questions) @ self.vectors.T
        candidates = [[ANSWERS[index] for index in row.argsort()[-3:]] for row in scores]
        return list(zip(questions, candidates, strict=True))


class Rank(Worker):
    def __init__(self) -> None:
        from sentence_transformers import CrossEncoder

        self.model = CrossEncoder("cross-encoder/ms-marco-MiniLM-L6-v2")

    def forward(self, found: tuple) -> dict:
        question, candidates = found
        scores = self.model.predict([(question, answer) for answer in candidates])
        return {"answer": candidates[scores.argmax()]}


if __name__ == "__main__":
    server = Server(pipeline="faq")
    server.append_worker(Search, name="search", timeout="30s", max_batch_size=32)
    server.append_worker(Rank, name="rank", timeout="30s")
    server.run()
