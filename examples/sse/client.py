"""Prints the words of a streamed response as they arrive."""

import argparse
import json
import sys
import urllib.request
from collections.abc import Iterator
from typing import Any


class StreamError(Exception):
    """An `error` event of the service. It arrives after the HTTP status 200."""


def stream(url: str, data: Any) -> Iterator[str]:
    """Yields the texts of the events."""
    with urllib.request.urlopen(f"{url}/inference", json.dumps(data).encode(), timeout=60) as response:
        event, lines = "message", []
        for line in response:
            field, _, value = line.decode().rstrip("\n").partition(": ")
            if field == "event":
                event = value
            elif field == "data":
                lines.append(value)
            elif field == "" and lines:  # an empty line ends an event
                text = "\n".join(lines)
                if event == "error":
                    raise StreamError(text)
                yield text
                event, lines = "message", []


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("text", nargs="?", default="words come one by one")
    parser.add_argument("--url", default="http://127.0.0.1:8000")
    options = parser.parse_args()
    try:
        for word in stream(options.url, {"text": options.text}):
            print(word, flush=True)
    except StreamError as error:
        print(error, file=sys.stderr)
        return 1
    return 0


if __name__ == "__main__":
    sys.exit(main())
