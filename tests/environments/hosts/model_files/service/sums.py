"""Reports the files in the directories of `model_files`. As a script, it takes their entries as JSON."""

import hashlib
import json
import os
import sys
from pathlib import Path
from typing import Any

from mosec import Server, Worker


def sha256(path: Path) -> str:
    with path.open("rb") as content:
        return hashlib.file_digest(content, "sha256").hexdigest()


class Sums(Worker):
    def forward(self, variable: str) -> dict[str, Any]:
        root = Path(os.environ[variable])
        files = {str(path.relative_to(root)): sha256(path) for path in root.rglob("*") if path.is_file()}
        return {"files": files, "variables": list(os.environ)}


if __name__ == "__main__":
    server = Server()
    server.append_worker(Sums, timeout=120, model_files=json.loads(sys.argv[-1]))
    server.run()
