"""Evaluates expressions of a test beside the model files. As a script, it takes their entries as JSON."""

import json
import os
import sqlite3
import sys
from contextlib import closing
from pathlib import Path
from typing import Any

from mosec import Server, Worker


def sql(path: Path, statement: str) -> Any:
    with closing(sqlite3.connect(path, isolation_level=None)) as database:
        return database.execute(statement).fetchone()


class Evaluate(Worker):
    def forward(self, expression: str) -> list[Any]:
        names = {"root": Path(os.environ["MOSEC_MODEL_DIR"]), "code": Path(__file__).parent}
        return [eval(expression, globals() | names)]


if __name__ == "__main__":
    server = Server()
    server.append_worker(Evaluate, timeout=120, model_files=json.loads(sys.argv[-1]))
    server.run()
