from mosec import Server, Worker

ANSWERS = [
    "Orders arrive within three working days.",
    "Shipping is free for orders above 50 euros.",
    "You can return an item within 30 days for a full refund.",
    "You can pay by credit card or bank transfer.",
    "To reset your password, open the account settings.",
]


class Search(Worker):
    def __init__(self) -> None:
        from sentence_transformers import SentenceTransformer

        self.model = SentenceTransformer("sentence-transformers/all-MiniLM-L6-v2")
        self.vectors = self.model.encode(ANSWERS)

    def forward(self, request: dict) -> dict:
        scores = self.model.encode(request["question"]) @ self.vectors.T
        return {"answer": ANSWERS[scores.argmax()]}


if __name__ == "__main__":
    server = Server(pipeline="faq")
    server.append_worker(Search, name="search", timeout="30s")
    server.run()
