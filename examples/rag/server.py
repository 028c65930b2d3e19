import glob
import os
from pathlib import Path

import docx2txt
from bs4 import UnicodeDammit
from pypdf import PdfReader
from semantic_text_splitter import TextSplitter
from usearch.index import Index

from mosec import Handle, Runtime, Server, Worker
from mosec.mixin import ChatRequest, OpenAIChatMixin, RerankMixin


def read(file: Path) -> str:
    print("reading", file.name, flush=True)
    if file.suffix.lower() == ".pdf":
        return "\n".join(page.extract_text() for page in PdfReader(file).pages)
    if file.suffix.lower() == ".docx":
        return docx2txt.process(file)
    return UnicodeDammit(file.read_bytes(), user_encodings=["utf-8", "cp1252"]).unicode_markup


class Search(Worker):
    def __init__(self) -> None:
        from sentence_transformers import SentenceTransformer

        files = map(Path, sorted(glob.glob(glob.escape(os.environ["MOSEC_MODEL_DIR"]) + "/**/[!.~]*", recursive=True)))
        texts = [read(file) for file in files if file.suffix.lower() in (".txt", ".md", ".pdf", ".docx")]
        self.passages = [passage for text in texts for passage in TextSplitter(400).chunks(text)]
        assert self.passages, "found no text: put .txt, .md, .pdf or .docx files into `documents`"
        self.model, self.index = SentenceTransformer("sentence-transformers/all-MiniLM-L6-v2"), Index(ndim=384)
        self.index.add(None, self.model.encode(self.passages))

    def forward(self, questions: list[str]) -> list[list[str]]:
        return [[self.passages[i] for i in self.index.search(row, 20).keys] for row in self.model.encode(questions)]


class Rerank(RerankMixin, Worker):
    def __init__(self) -> None:
        from sentence_transformers import CrossEncoder

        self.model = CrossEncoder("cross-encoder/ms-marco-MiniLM-L6-v2")

    def forward(self, pairs: list[tuple[str, str]]) -> list[float]:
        return self.model.predict(pairs).tolist()


class Answer(OpenAIChatMixin, Worker):
    def __init__(self, search: Handle, rerank: Handle, llm: Handle) -> None:
        self.search, self.rerank, self.llm = search, rerank, llm
        self.example = {"messages": [{"role": "user", "content": "When does the office open?"}], "max_tokens": 8}

    async def forward(self, chat: ChatRequest):
        passages = await self.search(question := chat.messages[-1]["content"])
        ranking = await self.rerank({"query": question, "documents": passages, "top_n": 3})
        context = "\n\n".join(passages[match["index"]] for match in reversed(ranking["results"]))
        chat.messages[-1]["content"] = f"{context}\n\nUse the text above to answer this question: {question}"
        async for chunk in self.llm.stream(chat.to_request(), path="/v1/chat/completions"):
            yield chunk


if __name__ == "__main__":
    server, common = Server(requirements="requirements.txt"), {"timeout": 60, "preload": True}
    search = Runtime(Search, name="search", model_files={"path": "documents"}, max_batch_size=32, **common)
    rerank = Runtime(Rerank, name="rerank", max_batch_size=8, **common)
    command = "llama-server --model {model_dir}/model.gguf --host {socket} --ctx-size 8192"
    llm = server.append_engine(command, name="llm", model_files={"path": "model.gguf"}, route=None)
    server.append_worker(Answer, calls={"search": search, "rerank": rerank, "llm": llm}, route="/v1/chat/completions")
    server.run()
