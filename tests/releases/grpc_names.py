"""Reads the gRPC API from .proto files, and finds changes that break the clients of a release."""

import re
from collections.abc import Iterable, Iterator
from typing import Any

PROTO_DIRECTORY = "crates/api/proto"
_METHOD = re.compile(r"rpc (\w+)\s*\((stream )?([\w.]+)\)\s*returns\s*\((stream )?([\w.]+)\)")
_FIELD = re.compile(r"(?:optional )?(repeated |)(map<[^>]+>|[\w.]+) (\w+)\s*=\s*(\d+)")


def parse(files: Iterable[str]) -> dict[str, Any]:
    """Returns the methods with their messages, and the fields of messages and values of enums by their numbers."""
    api: dict[str, Any] = {"methods": {}, "types": {}}
    for text in (re.sub(r"//.*", "", file) for file in files):
        (package,) = re.findall(r"^package ([\w.]+);", text, re.MULTILINE)
        assert not re.search(r"^[ \t]+(message|enum) \w+ \{", text, re.MULTILINE), "nested types are not supported"
        for kind, name, body in re.findall(r"^(service|message|enum) (\w+) \{((?:[^{}]|\{[^{}]*\})*)\}", text, re.M):
            assert name not in api["types"], f"two packages have a type {name}"
            if kind == "service":
                for method, sends, request, receives, response in _METHOD.findall(body):
                    api["methods"][f"/{package}.{name}/{method}"] = f"{sends}{request} -> {receives}{response}"
            elif kind == "enum":
                api["types"][name] = {number: f"{value}: enum" for value, number in re.findall(r"(\w+) = (\d+)", body)}
            else:
                fields = _FIELD.findall(body)
                api["types"][name] = {number: f"{field}: {label}{type_}" for label, type_, field, number in fields}
    return api


def breaks(old: dict[str, Any], new: dict[str, Any]) -> Iterator[str]:
    """Yields the differences that are visible on the wire. Names of messages, fields and values are not."""
    compared = set()

    def compare(place: str, before: str, after: str) -> Iterator[str]:
        old_words, new_words = re.findall(r"\w+", before), re.findall(r"\w+", after)
        if len(old_words) != len(new_words):
            yield f"{place} was {before}, but is {after}"
            return
        for old_word, new_word in zip(old_words, new_words, strict=True):
            if old_word in old["types"] and new_word in new["types"]:
                yield from compare_types(old_word, new_word)
            elif old_word != new_word:
                yield f"{place} was {before}, but is {after}"

    def compare_types(old_name: str, new_name: str) -> Iterator[str]:
        if (old_name, new_name) in compared:
            return
        compared.add((old_name, new_name))
        fields = new["types"][new_name]
        numbers = {field.partition(": ")[0]: number for number, field in fields.items()}
        for number, field in old["types"][old_name].items():
            name, _, type_ = field.partition(": ")
            if number not in fields or numbers.get(name, number) != number:
                yield f"{old_name}.{name} no longer has the number {number}"
            else:
                yield from compare(f"{old_name}.{name}", type_, fields[number].partition(": ")[2])

    for method, messages in old["methods"].items():
        yield from compare(method, messages, new["methods"].get(method, "missing"))
