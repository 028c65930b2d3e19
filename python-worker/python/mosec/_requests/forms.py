"""Recognizes and parses the bodies of forms: `multipart/form-data` and `application/x-www-form-urlencoded`."""

import binascii
import contextlib
import functools
import logging
import re
from collections.abc import Callable
from typing import Any
from urllib.parse import parse_qsl, unquote_to_bytes

from mosec.errors import DecodingError
from mosec.upload import UNKNOWN_TYPE, Upload

MULTIPART = "multipart/form-data"
URLENCODED = "application/x-www-form-urlencoded"

#: Names and values of a form, in the order of the body. A name can occur several times.
Form = list[tuple[str, str | Upload]]
Body = bytes | bytearray | memoryview

# Maximum number of values in a form, because each one takes far more time and memory than its bytes in the body.
_MAX_VALUES = 1000
# Size of the pieces in which the parser reads a view, because it cannot search in views. Fits into a processor's cache.
_PIECE_BYTES = 256 * 1024
# The start of each kind of form. JSON never starts like this. A boundary has at most 70 characters (RFC 2046).
# A preamble before the first boundary is only skipped if a header follows this boundary.
_MULTIPART_START = re.compile(
    rb"(?:(?:\r\n)?|(?![{\[])[^\0]{0,4096}?\n(?=--[ -~]{1,80}\r?\n[\w-]{1,80}:))--([ -~]{0,69}[!-~])[ \t]*(\r?\n)"
)
_URLENCODED_START = re.compile(rb"[\w%+*.~-][\w%+*.~\[\]-]{0,1023}=")
# `name*` and `filename*` of RFC 8187, which the parser ignores.
_EXTENDED_PARAMETER = re.compile(rb"(?i)(?<=name)\*(?=\s*=)")
# Character sets that clients may declare. Python also has codecs that are very slow, or are not for text.
_CHARSETS = frozenset(
    (
        *(f"iso-8859-{number}" for number in (1, 2, 5, 7, 9, 15)),
        *(f"windows-{number}" for number in range(1250, 1259)),
        *("latin1", "utf-16", "utf-16le", "utf-16be", "koi8-r"),
        *("shift_jis", "euc-jp", "euc-kr", "gb2312", "gbk", "gb18030", "big5"),
    )
)


def parse(body: Body, expects_file: Callable[[str], bool] = lambda _name: False) -> Form | None:
    """Returns the values of a form, or `None` if the body is not a form. Raises `DecodingError` for an invalid form.

    `expects_file`: returns whether a binary part with this name is a file, even if it has no file name.
    """
    try:
        if start := _MULTIPART_START.match(body):
            if start.end() == len(body) and bytes(start[1]).endswith(b"--"):
                return []  # only the last boundary, which browsers send for a form without values
            if start[2] == b"\n":
                raise ValueError(r"its lines end with \n: end them with \r\n")
            return _MultipartReader(body, expects_file).read(bytes(start[1]), start.start(1) - len(b"--"))
        if _URLENCODED_START.match(body):
            text = str(body, "utf-8")
            _check_count(text.count("&") + 1)
            return list(parse_qsl(text, keep_blank_values=True, errors="strict"))
    except ValueError as error:  # includes the errors of the parser and of UTF-8
        raise DecodingError(f"invalid form: {error}") from error
    except ImportError as error:
        raise DecodingError(error) from error
    return None


@functools.cache
def import_parser() -> Any:
    """Returns the module that parses multipart forms. If it is missing, the error has the install command."""
    try:
        from python_multipart import multipart
    except ImportError as error:
        raise ImportError("multipart forms need the package python-multipart: pip install python-multipart") from error
    # The parser also logs each error that it raises. Without a handler, Python prints these lines.
    logging.getLogger("python_multipart").addHandler(logging.NullHandler())
    return multipart


def _check_count(values: int) -> None:
    if values > _MAX_VALUES:
        raise ValueError(f"it has more than {_MAX_VALUES} values: send fewer")


def is_json(content_type: str) -> bool:
    return content_type.partition(";")[0].strip().lower().endswith(("/json", "+json"))


def read_text(name: str, content: Body, content_type: str) -> str:
    """Decodes the value of a field. Raises `DecodingError` if it is not text."""
    charset = import_parser().parse_options_header(content_type)[1].get(b"charset", b"") if content_type else b""
    try:
        return _decode(content, charset.decode("latin-1"), "strict")
    except UnicodeError:
        raise DecodingError(f"invalid form: field {name!r} is not UTF-8: send it as a file, with a file name") from None


def _decode(content: Body, charset: str, errors: str) -> str:
    """Tries UTF-8 first, because some clients declare their default character set for any text."""
    charset = charset.lower() if charset.lower() in _CHARSETS else "utf-8"
    if not charset.startswith("utf-"):
        with contextlib.suppress(UnicodeError):
            return str(content, "utf-8")
    return str(content, charset, errors)


def _undo_transfer_encoding(content: Body, encoding: bytes) -> Body:
    """Decodes a part that a library for email has written. Keeps content that does not have its declared encoding."""
    if encoding == b"base64":
        with contextlib.suppress(binascii.Error):
            return binascii.a2b_base64(bytes(content).translate(None, b"\r\n"), strict_mode=True)
    return binascii.a2b_qp(content) if encoding == b"quoted-printable" else content


class _MultipartReader:
    """Collects the parts of one body. Records only where the content of each part is, so that files are not copied."""

    def __init__(self, body: Body, expects_file: Callable[[str], bool]) -> None:
        self._expects_file = expects_file
        self._multipart = import_parser()
        self._body = body
        self._form: Form = []
        self._is_complete = False
        # The piece of the body that the parser reads at the moment, and its position.
        self._piece: Body = b""
        self._offset = 0

    def read(self, boundary: bytes, start: int) -> Form:
        """`start`: position of the first boundary."""
        if start:
            self._body = memoryview(self._body)[start:]
        events = ("part_begin", "header_field", "header_value", "header_end", "part_data", "part_end", "end")
        parser = self._multipart.MultipartParser(boundary, {f"on_{name}": getattr(self, f"_{name}") for name in events})
        if isinstance(self._body, memoryview):
            for offset in range(0, len(self._body), _PIECE_BYTES):
                self._piece, self._offset = self._body[offset : offset + _PIECE_BYTES].tobytes(), offset
                parser.write(self._piece)
        else:
            self._piece = self._body
            parser.write(self._piece)
        if not self._is_complete:
            raise ValueError("it ends before its last boundary")
        return self._form

    def _part_begin(self) -> None:
        _check_count(len(self._form) + 1)
        self._headers: dict[bytes, bytes] = {}
        self._name = self._value = b""
        # Position of the content in the body. Until it is known, `_prefix` has the content.
        self._start: int | None = None
        self._prefix = b""
        self._length = 0

    def _header_field(self, data: bytes, start: int, end: int) -> None:
        self._name += data[start:end]

    def _header_value(self, data: bytes, start: int, end: int) -> None:
        self._value += data[start:end]

    def _header_end(self) -> None:
        self._headers[self._name.lower()] = self._value
        self._name = self._value = b""

    def _part_data(self, data: bytes, start: int, end: int) -> None:
        if self._start is None:
            if data is self._piece:
                self._start = self._offset + start - self._length
            else:  # the parser has held back bytes that looked like the start of a boundary
                self._prefix += data[start:end]
        self._length += end - start

    def _part_end(self) -> None:
        name, filename = self._parameter(b"name", "strict"), self._parameter(b"filename", "replace")
        if name is None:
            raise ValueError(f"part {len(self._form) + 1} has no name in its header content-disposition")
        start = self._start
        content: Body = self._prefix if start is None else memoryview(self._body)[start : start + self._length]
        content = _undo_transfer_encoding(content, self._headers.get(b"content-transfer-encoding", b"").strip().lower())
        content_type = self._headers.get(b"content-type", b"").decode("latin-1").strip()
        if filename is None:
            is_file_field = self._expects_file(name)
            if not is_file_field or not content_type or content_type.startswith("text/") or is_json(content_type):
                try:
                    return self._form.append((name, read_text(name, content, content_type)))
                except DecodingError:
                    if not is_file_field:
                        raise
        return self._form.append((name, Upload(content, filename or "", content_type or UNKNOWN_TYPE)))

    def _parameter(self, key: bytes, errors: str) -> str | None:
        """Returns a parameter of `content-disposition`. Prefers its extended form, such as `filename*=utf-8''a`."""
        header, parse_header = self._headers.get(b"content-disposition", b""), self._multipart.parse_options_header
        if b"*" in header:
            extended = parse_header(_EXTENDED_PARAMETER.sub(b"-extended", header))[1].get(key + b"-extended")
            if extended is not None:
                charset, _, text = extended.split(b"'", 2) if extended.count(b"'") >= 2 else (b"", b"", extended)
                return _decode(unquote_to_bytes(text), charset.decode("latin-1"), errors)
        value = parse_header(header)[1].get(key)
        return None if value is None else value.decode(errors=errors)

    def _end(self) -> None:
        self._is_complete = True
