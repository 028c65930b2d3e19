"""Divides live audio at the pauses of its speaker. Audio is mono, with 16,000 little-endian 16-bit samples a second."""

from collections.abc import AsyncIterator
from typing import NamedTuple

import numpy

from mosec import Handle

RATE = 16_000
# Bytes for which the detector gives one probability of speech: 32 ms. The following lengths are in such frames.
FRAME = 1024
# New audio between two calls of the detector.
STEP = 12
# Silence that ends an utterance.
PAUSE = 16
# Shorter sounds are clicks, for which Whisper would invent text.
MIN_SPEECH = 4
# 20 s, because Whisper takes at most 30 s.
MAX_LENGTH = 625
# Longer than the silence before a "p" or "t" inside a word.
GAP = 5


class Utterance(NamedTuple):
    # Bytes of audio.
    size: int
    # Empty for silence and noise.
    text: str


class Utterances:
    """The audio of one connection that has no final text yet."""

    def __init__(self, detect: Handle, whisper: Handle) -> None:
        self.detect, self.whisper = detect, whisper
        self.audio = b""
        self.has_speech = False
        self.unchecked = bytearray()

    async def add(self, audio: bytes) -> AsyncIterator[Utterance]:
        """Yields the utterances that this audio completes. They do not depend on the sizes of messages."""
        self.unchecked += audio
        while len(self.unchecked) >= STEP * FRAME:
            self.audio += self.unchecked[: STEP * FRAME]
            del self.unchecked[: STEP * FRAME]
            speech = await self.detect(self.audio)
            end = find_end(self.audio, speech)
            self.has_speech = is_speech(speech[end:])
            if end:
                yield await self.take(end * FRAME, speech[:end])

    async def finish(self) -> Utterance:
        """Returns the rest without waiting for a pause."""
        self.audio += self.unchecked
        self.unchecked.clear()
        self.has_speech = False
        return await self.take(len(self.audio), await self.detect(self.audio))

    async def take(self, size: int, speech: numpy.ndarray) -> Utterance:
        audio, self.audio = self.audio[:size], self.audio[size:]
        return Utterance(size, await self.whisper(audio) if is_speech(speech) else "")


def to_samples(audio: bytes) -> numpy.ndarray:
    """Returns numbers from -1 to 1. Adds silence to fill the last frame."""
    return numpy.frombuffer(audio + bytes(-len(audio) % FRAME), "<i2").astype(numpy.float32) / 32768


def is_speech(speech: numpy.ndarray) -> bool:
    return bool((speech > 0.5).sum() >= MIN_SPEECH)


def find_end(audio: bytes, speech: numpy.ndarray) -> int:
    """Returns the number of frames that are complete, given the probability of speech in each."""
    # The threshold is low, because words begin and end softly.
    voiced = numpy.flatnonzero(speech > 0.3)
    if not len(voiced):
        return max(len(speech) - PAUSE, 0)  # the rest may have the start of a word
    before_pauses = voiced[numpy.diff(voiced, append=len(speech)) > PAUSE]
    if len(before_pauses):
        return int(before_pauses[0]) + PAUSE // 2
    if len(speech) < MAX_LENGTH:
        return 0
    # Without a pause, the quietest moment of the second half is the most likely gap between two words.
    half = len(speech) // 2
    loudness = to_samples(audio).reshape(len(speech), -1).std(axis=1)
    return half + int(numpy.convolve(loudness[half:], numpy.ones(GAP), "valid").argmin()) + GAP // 2
