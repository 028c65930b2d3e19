"""Sends a prompt, and writes the image to a JPEG file."""

import argparse
import json
import sys
import time
import urllib.error
import urllib.request
from pathlib import Path

from msgspec import msgpack


def draw(url: str, prompt: str, seed: int | None = None, as_job: bool = False, **settings: int | None) -> bytes:
    """Returns a JPEG image. Raises `urllib.error.HTTPError`, whose body contains the reason."""
    fields = {name: value for name, value in {"seed": seed, **settings}.items() if value is not None}
    body = msgpack.encode({"prompt": prompt, **fields} if fields else prompt)
    request = run_job(url, body) if as_job else urllib.request.Request(f"{url}/inference", body)
    with urllib.request.urlopen(request) as response:
        return msgpack.decode(response.read(), type=bytes)


def run_job(url: str, body: bytes) -> str:
    """Submits a job, shows its progress, and returns the URL of its result."""
    request = urllib.request.Request(f"{url}/inference", body, {"prefer": "respond-async"})
    with urllib.request.urlopen(request) as response:
        location, job = url + response.headers["location"], json.load(response)
    while job["status"] in ("queued", "running"):
        print(f"{job['status']} {job['progress'] or 0:.0%}", end="\r", file=sys.stderr)
        time.sleep(0.5)
        with urllib.request.urlopen(location) as response:
            job = json.load(response)
    print(f"{job['status']:12}", file=sys.stderr)
    return f"{location}/result"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("prompt")
    parser.add_argument("--seed", type=int, help="number that selects the image (default: random)")
    parser.add_argument("--width", type=int, help="in pixels (default: the height, or that of the model)")
    parser.add_argument("--height", type=int, help="in pixels (default: the width, or that of the model)")
    parser.add_argument("--steps", type=int, help="number of denoising steps (default: that of the server)")
    parser.add_argument("--output", type=Path, default="image.jpg", help="file to write (default: %(default)s)")
    parser.add_argument("--job", action="store_true", help="run it as a job, and show its progress")
    parser.add_argument("--url", default="http://127.0.0.1:8000")
    options = parser.parse_args()
    settings = {"width": options.width, "height": options.height, "steps": options.steps}
    try:
        options.output.write_bytes(draw(options.url, options.prompt, options.seed, options.job, **settings))
    except urllib.error.HTTPError as error:
        sys.exit(f"{error.code}: {error.read().decode()}")
    except urllib.error.URLError as error:
        sys.exit(f"cannot reach {options.url}: {error.reason}. The server opens its port after the warm-up.")
    print(f"wrote {options.output}")


if __name__ == "__main__":
    main()
