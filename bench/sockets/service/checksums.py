"""The model of all servers. Like a GPU, it takes the same time for any batch, and leaves the CPU free."""

import time
import zlib

MAX_BATCH_SIZE = 64


def predict(batch: list[bytes], milliseconds: float) -> list[tuple[int, int]]:
    """Returns the checksum of each item, with the size of its batch."""
    if milliseconds:
        time.sleep(milliseconds / 1000)
    return [(zlib.crc32(item), len(batch)) for item in batch]
