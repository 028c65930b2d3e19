"""Tests the recognition of a few images. `check.py` measures the accuracy with more images."""

import socket
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from kit import Service, fetch_text

pytest.importorskip("rapidocr_onnxruntime", reason="examples/ocr/requirements.txt is not installed")
HERE = Path(__file__).parent


def run(script: str, *arguments: str | Path) -> str:
    completed = subprocess.run([sys.executable, HERE / script, *arguments], capture_output=True, text=True, timeout=120)
    assert completed.returncode == 0, completed.stdout + completed.stderr
    return completed.stdout


@pytest.mark.long
def test_drawn_images_are_recognized(
    serve: Callable[..., Any], run_client: Callable[..., str], post: Callable[..., Any], tmp_path: Path
) -> None:
    run("pictures.py", tmp_path / "pictures", "--count", "12", "--seed", "7")
    with serve(HERE / "server.py", "standalone", ["--timeout", "60000"]) as service:
        url = f"{service.url}/ocr"
        # With 120 such images, 96% of the lines are exact. In nearly all others, only spaces are missing.
        run("check.py", tmp_path / "pictures", "--url", url, "--min-accuracy", "0.85")
        assert run_client(url, tmp_path / "pictures" / "001.png").strip()
        assert post(url, b"hello")[0::2] == (
            422,
            b"request validation error: the body is not a PNG or JPEG image (5 bytes)",
        )


def test_demo_rejects_a_port_that_is_in_use() -> None:
    with socket.create_server(("127.0.0.1", 0)) as server:
        port = server.getsockname()[1]
        command = [sys.executable, HERE / "demo.py", "--check-port", "--port", str(port)]
        completed = subprocess.run(command, capture_output=True, text=True, timeout=120)
    assert completed.returncode == 1
    assert f"port {port} is not available" in completed.stderr


@pytest.mark.long
def test_preload_does_not_change_results(compare_preload, tmp_path):
    run("pictures.py", tmp_path, "--count", "2")
    compare_preload(lambda url: fetch_text(f"{url}/ocr", (tmp_path / "001.png").read_bytes()), stages=3)


ONE_STAGE = f"""
import sys
sys.path.append({str(HERE.parent)!r})
import mosec
from ocr import server

class Recognise(server.Recognise):
    def __init__(self):
        super().__init__()
        self.decode, self.find = server.Decode(), server.Find()

    def deserialize(self, data):
        return self.find.forward(self.decode.forward(data))

if __name__ == "__main__":
    service = mosec.Server()
    service.append_worker(Recognise, max_batch_size=8, timeout=600)
    service.run()
"""


@pytest.mark.long
def test_batches_do_not_change_answers(check_batches, tmp_path):
    """Joins the stages, because a single replica of `Find` is too slow to fill batches."""
    run("pictures.py", tmp_path, "--count", "4", "--seed", "7")
    with Service(tmp_path, ONE_STAGE) as service:
        check_batches(f"{service.url}/inference", [file.read_bytes() for file in sorted(tmp_path.glob("*.png"))], "-c4")
