"""Encodes samples in the formats of OpenAI's speech, while they arrive."""

import base64
import functools
import importlib
import io
import struct
from types import SimpleNamespace
from typing import Any, NamedTuple

from mosec._responses.complete import EVENT_STREAM
from mosec._responses.reply import Reply
from mosec.errors import EncodingError
from mosec.mixin._apis import fields

#: Samples per second of the format `pcm`, which has no header.
PCM_RATE = 24_000
# Size in the header of a WAV file whose length is not known yet.
_UNKNOWN_SIZE = 0xFFFFFFFF


class _Format(NamedTuple):
    mime: str
    #: Names in FFmpeg.
    container: str
    codec: str


FORMATS = {
    "mp3": _Format("audio/mpeg", "mp3", "mp3"),
    "opus": _Format("audio/ogg", "ogg", "libopus"),
    "aac": _Format("audio/aac", "adts", "aac"),
    "flac": _Format("audio/flac", "flac", "flac"),
    "wav": _Format("audio/wav", "wav", "pcm_s16le"),
    "pcm": _Format("audio/pcm", "s16le", "pcm_s16le"),
}


class Audio(Reply):
    """One audio file. Only if it is not streamed, its header has its length."""

    def __init__(self, request: Any, format_: str | None, rate: int, is_stream: bool) -> None:
        format_ = format_ or ("mp3" if _import_av() else "wav")
        self.request, self.is_stream, self.mime = request, is_stream, FORMATS[format_].mime
        self._rate = rate
        self._file = io.BytesIO()
        self._needs_header = format_ == "wav"
        self._half_sample = b""
        self._encoder = None
        if format_ != "wav" and (format_, rate) != ("pcm", PCM_RATE):
            if not _import_av():
                raise fields.unsupported("response_format", format_, "use wav, or install `av` on the server")
            # If the file has `seek`, FFmpeg completes the header at the end.
            self._encoder = _Encoder(
                SimpleNamespace(write=self._file.write) if is_stream else self._file, format_, rate
            )

    def add(self, part: Any) -> list[Any]:
        samples = self._half_sample + _to_bytes(part)
        size = len(samples) // 2 * 2
        self._half_sample = samples[size:]
        if not size:
            return []
        (self._encoder or self._file).write(samples[:size])
        return self._take() if self.is_stream and self._file.tell() else []

    def end(self) -> list[Any]:
        if self._encoder:
            self._encoder.close()
        return self._take()

    def _take(self) -> list[bytes]:
        data = self._file.getvalue()
        self._file.seek(0)
        self._file.truncate()
        if self._needs_header:
            self._needs_header = False
            data = _wav_header(self._rate, _UNKNOWN_SIZE if self.is_stream else len(data)) + data
        return [data]


class AudioEvents(Reply):
    """The pieces of an audio file as events."""

    mime, is_stream = EVENT_STREAM, True

    def __init__(self, audio: Audio) -> None:
        self.request, self._audio = audio.request, audio

    def add(self, part: Any) -> list[Any]:
        return _to_events(self._audio.add(part))

    def end(self) -> list[Any]:
        usage = {"input_tokens": 0, "output_tokens": 0, "total_tokens": 0}
        return [*_to_events(self._audio.end()), {"type": "speech.audio.done", "usage": usage}]


def _to_events(pieces: list[bytes]) -> list[fields.Json]:
    return [{"type": "speech.audio.delta", "audio": base64.b64encode(piece).decode()} for piece in pieces if piece]


class _Encoder:
    """Compresses and resamples with FFmpeg."""

    def __init__(self, file: Any, format_: str, rate: int) -> None:
        self._av, self._rate, self._position = _import_av(), rate, 0
        _, container, codec = FORMATS[format_]
        rates = [PCM_RATE] if format_ == "pcm" else self._av.Codec(codec, "w").audio_rates or [rate]
        nearest = min((each for each in rates if each >= rate), default=max(rates))
        self._container = self._av.open(file, "w", container, container_options={"flush_packets": "1"})
        self._stream = self._container.add_stream(codec, rate=nearest, layout="mono")

    def write(self, samples: bytes) -> None:
        frame = self._av.AudioFrame("s16", "mono", len(samples) // 2)
        frame.planes[0].update(samples)
        frame.sample_rate, frame.pts = self._rate, self._position
        self._position += frame.samples
        self._container.mux(self._stream.encode(frame))

    def close(self) -> None:
        self._container.start_encoding()  # a file without samples also needs its header
        self._container.mux(self._stream.encode(None))
        self._container.close()


@functools.cache
def _import_av() -> Any:
    try:
        return importlib.import_module("av")
    except ImportError:
        return None


def _to_bytes(part: Any) -> bytes:
    if isinstance(part, bytes | bytearray | memoryview):
        data = bytes(part)
        if (data[:4], data[8:12]) == (b"RIFF", b"WAVE"):
            raise EncodingError("expected samples, found a WAV file: yield its frames, and set `sample_rate`")
        return data
    if hasattr(part, "detach"):  # a tensor of PyTorch
        part = (part.float() if part.is_floating_point() else part).detach().cpu().numpy()
    if not hasattr(part, "dtype"):
        raise EncodingError(f"expected bytes or an array as samples, found {type(part).__name__}")
    if part.dtype.kind == "f":
        part = (part.astype("float32").clip(-1, 1) * 32767).round().astype("int16")
    if part.dtype != "int16" or part.squeeze().ndim > 1:
        raise EncodingError(f"expected one channel of floats or int16 as samples, found {part.dtype} in {part.shape}")
    return part.tobytes()


def _wav_header(rate: int, size: int) -> bytes:
    """Returns the start of a WAV file with one channel of 16-bit samples. `size`: bytes of all samples."""
    # Size of this block, PCM, channels, samples per second, bytes per second, bytes per sample, bits per sample
    layout = struct.pack("<IHHIIHH", 16, 1, 1, rate, 2 * rate, 2, 16)
    header = b"WAVEfmt " + layout + b"data" + struct.pack("<I", size)
    return b"RIFF" + struct.pack("<I", min(len(header) + size, _UNKNOWN_SIZE)) + header
