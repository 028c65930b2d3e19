"""Sends a prompt, and writes the image to a JPEG file."""

import argparse
import sys
import urllib.error
import urllib.request
from pathlib import Path

from msgspec import msgpack


def draw(url: str, prompt: str, seed: int | None = None) -> bytes:
    """Returns a JPEG image. Raises `urllib.error.HTTPError`, whose body contains the reason."""
    body = msgpack.encode(prompt if seed is None else {"prompt": prompt, "seed": seed})
    with urllib.request.urlopen(f"{url}/inference", body) as response:
        return msgpack.decode(response.read(), type=bytes)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("prompt")
    parser.add_argument("--seed", type=int, help="number that selects the image (default: random)")
    parser.add_argument("--output", type=Path, default="image.jpg", help="file to write (default: %(default)s)")
    parser.add_argument("--url", default="http://127.0.0.1:8000")
    options = parser.parse_args()
    try:
        options.output.write_bytes(draw(options.url, options.prompt, options.seed))
    except urllib.error.HTTPError as error:
        sys.exit(f"{error.code}: {error.read().decode()}")
    except urllib.error.URLError as error:
        sys.exit(f"cannot reach {options.url}: {error.reason}. The server opens its port after the warm-up.")
    print(f"wrote {options.output}")


if __name__ == "__main__":
    main()
