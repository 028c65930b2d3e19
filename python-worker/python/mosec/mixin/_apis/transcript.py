"""Writes the responses of OpenAI's transcriptions."""

import html
import unicodedata
from collections.abc import Mapping
from typing import Any

from mosec._responses.complete import EVENT_STREAM, JSON, TEXT
from mosec._responses.reply import Reply
from mosec.errors import EncodingError
from mosec.mixin._apis import fields
from mosec.mixin._apis.fields import Json

FORMATS = {"json": JSON, "text": TEXT, "verbose_json": JSON, "srt": TEXT, "vtt": "text/vtt; charset=utf-8"}
# Fields of a segment that clients require, although only Whisper has them.
_WHISPER_FIELDS = {
    "seek": 0,
    "tokens": (),
    "temperature": 0.0,
    "avg_logprob": 0.0,
    "compression_ratio": 0.0,
    "no_speech_prob": 0.0,
}


class Transcript(Reply):
    """Collects texts and segments."""

    def __init__(self, request: Any, format_: str, is_stream: bool) -> None:
        self.request, self.is_stream = request, is_stream
        self.mime = EVENT_STREAM if is_stream else FORMATS[format_]
        self._format = format_
        self._texts: list[str] = []
        self._segments: list[Json] = []
        self._words: list[Json] = []

    def add(self, part: Any) -> list[Any]:
        if isinstance(part, list):
            return [event for each in part for event in self.add(each)]
        if isinstance(part, str) and part and self._format in ("srt", "vtt"):
            raise fields.unsupported("response_format", self._format, "it reports no times, so use json or text")
        text = part if isinstance(part, str) else self._add_segment(part)
        if not (text := text if self._texts else text.lstrip()):
            return []
        self._texts.append(text)
        return [{"type": "transcript.text.delta", "delta": text}] if self.is_stream else []

    def end(self) -> list[Any]:
        text = "".join(self._texts)
        if self.is_stream:
            return [{"type": "transcript.text.done", "text": text}]
        if self._format == "json":
            return [{"text": text}]
        if self._format == "verbose_json":
            return [{"text": text} | self._details()]
        return [f"{text}\n" if self._format == "text" else _subtitles(self._segments, self._format == "vtt")]

    def _add_segment(self, part: Any) -> str:
        """Returns the text with which the segment continues the transcript."""
        segment = _read_timed(part, "text")
        details = {name: _get(part, name) or default for name, default in _WHISPER_FIELDS.items()}
        self._segments.append({"id": len(self._segments)} | segment | details)
        if self.request.word_timestamps:
            words = (_read_timed(word, "word") for word in _get(part, "words") or ())
            self._words += [word | {"word": word["word"].strip()} for word in words]
        text = segment["text"]
        return f" {text}" if text and self._texts and _needs_space(self._texts[-1][-1] + text[0]) else text

    def _details(self) -> Json:
        return {
            "task": "transcribe",
            "language": self.request.language or "unknown",
            "duration": self.request.duration or max((segment["end"] for segment in self._segments), default=0.0),
            "segments": self._segments,
        } | ({"words": self._words} if self.request.word_timestamps else {})


def _get(part: Any, name: str) -> Any:
    return part.get(name) if isinstance(part, Mapping) else getattr(part, name, None)


def _read_timed(part: Any, name: str) -> Json:
    start, end, text = (_get(part, key) for key in ("start", "end", name))
    if start is None or end is None or not isinstance(text, str):
        raise EncodingError(f"expected `start`, `end` and `{name}` in a part of a transcript, found {part!r:.80}")
    return {"start": float(start), "end": float(end), name: text}


def _needs_space(pair: str) -> bool:
    """Returns whether two characters need a space between them. Chinese and Japanese have none, unlike Korean."""
    others = (each for each in pair if not unicodedata.name(each, "").startswith("HANGUL"))
    return not any(each.isspace() or unicodedata.east_asian_width(each) in ("W", "F") for each in others)


def _subtitles(segments: list[Json], is_vtt: bool) -> str:
    cues = ["WEBVTT"] if is_vtt else []
    for segment in segments:
        # An empty line would end the cue, and an arrow would begin another one.
        if text := " ".join(segment["text"].split()):
            times = f"{_timestamp(segment['start'])} --> {_timestamp(segment['end'])}"
            if is_vtt:
                cues.append(f"{times}\n{html.escape(text, quote=False)}")
            else:
                cues.append(f"{len(cues) + 1}\n{times.replace('.', ',')}\n{text.replace('-->', '→')}")
    return "".join(f"{cue}\n\n" for cue in cues)


def _timestamp(seconds: float) -> str:
    minutes, milliseconds = divmod(round(seconds * 1000), 60_000)
    return f"{minutes // 60:02}:{minutes % 60:02}:{milliseconds / 1000:06.3f}"
