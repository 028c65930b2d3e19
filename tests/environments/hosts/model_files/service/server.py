"""Reports what `huggingface_hub` finds. As a script, it serves the repository in its first argument."""

import os
import sys
import zlib
from pathlib import Path
from typing import Any

from mosec import Server, Worker


class Reader(Worker):
    def forward(self, request: dict[str, Any]) -> dict[str, Any]:
        if "variables" in request:
            return {name: os.environ.get(name) for name in request["variables"]}
        if "mode" in request:
            try:
                # The owner of a file may always do this.
                os.chmod(request["file"], 0o600)
                with open(request["file"], request["mode"]):
                    return {"allowed": True}
            except PermissionError:
                return {"allowed": False}

        from huggingface_hub import hf_hub_download, snapshot_download

        if "filename" in request:
            return {"sum": zlib.crc32(Path(hf_hub_download(**request)).read_bytes())}
        root = Path(snapshot_download(**request))
        names = [str(path.relative_to(root)) for path in root.rglob("*") if path.is_file()]
        files = {name: zlib.crc32(Path(hf_hub_download(filename=name, **request)).read_bytes()) for name in names}
        return {"root": str(root), "files": files, "pid": os.getpid()}


if __name__ == "__main__":
    server = Server()
    server.append_worker(Reader, timeout=120, model_files={"repo": sys.argv[1], "include": "*.bin"})
    server.run()
