"""Parses log lines, without values that vary."""

import json
import re
from typing import Any

_STAMP = re.compile(r"^\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d\.\d{6}Z( ?)$")
_PYTHON_DEBUG = re.compile(r"^\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d\.\d{6}Z\s+(\w+) (\w+)::([\w.]+):(\d+) \[(\d+)\]: (.*)$")
_COLOR = re.compile(r"\x1b\[[\d;]*m")


def parse_records(text: str) -> list[dict[str, Any]]:
    """Returns the log lines that are JSON."""
    found = []
    for line in text.splitlines():
        try:
            record = json.loads(line)
        except ValueError:
            continue
        if isinstance(record, dict):
            found.append(record)
    return found


def describe_record(record: dict[str, Any]) -> dict[str, Any]:
    """Describes a record by its keys, level, source and fields. Omits the time and the line number, which vary."""
    stamp = _STAMP.match(record.get("timestamp", ""))
    return {
        "keys": list(record),
        "time": "no time" if stamp is None else "time" + stamp[1],
        "level": record.get("level"),
        "target": re.sub(r":\d+$", "", str(record.get("target"))),
        "fields": sorted(record.get("fields", {})),
    }


def find_record(text: str, part: str) -> dict[str, Any] | None:
    """Returns the first record whose message contains `part`."""
    return next((record for record in parse_records(text) if part in record.get("fields", {}).get("message", "")), None)


def parse_debug_lines(text: str) -> list[tuple[str, str, str, str]]:
    """Returns level, logger, file and message of the lines that `--debug` writes for Python's loggers."""
    found = (_PYTHON_DEBUG.match(line) for line in _COLOR.sub("", text).splitlines())
    return [(match[1], match[2], match[3], match[6]) for match in found if match]
