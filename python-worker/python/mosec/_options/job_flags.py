"""Collects the flags for jobs, whose values the gateway checks.

Only services with jobs read them, and without abbreviations, because scripts may have flags with such names.
"""

import argparse
import os
from collections.abc import Sequence

# The placeholder and the help of each flag.
_FLAGS = {
    "job-store": ("PATH|URL", "SQLite file or PostgreSQL URL for jobs (a file in ~/.local/state/mosec/jobs)"),
    "job-store-mib": ("MIB", "size of the stored jobs and files above which new ones get 429 (10240)"),
    "job-drain": ("TIME", "time for running jobs when the server stops; the others run again after its start (3s)"),
    "webhooks": ("URLS", "prefixes of the URLs that may be webhooks of jobs, such as https://example.com/hooks/"),
}

#: The values of each flag that is set, by its name without the first dashes.
JobFlags = dict[str, list[str]]


def from_arguments(argv: Sequence[str]) -> JobFlags:
    return {name: values for name, values in vars(_parser().parse_known_args(argv)[0]).items() if values}


def from_environment() -> JobFlags:
    return {name: [value] for name in _FLAGS if (value := os.environ.get(f"MOSEC_{name.upper().replace('-', '_')}"))}


def to_arguments(flags: JobFlags) -> list[str]:
    return [f"--{name}={value}" for name, values in flags.items() for value in values]


def without_store(argv: Sequence[str]) -> list[str]:
    """Returns the command line for workers and clusters, which must not get the password of the store."""
    pairs = zip(["", *argv], argv, strict=False)
    return [argument for previous, argument in pairs if "--job-store" not in (previous, argument.partition("=")[0])]


def format_help() -> str:
    return _parser().format_help()


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(usage=argparse.SUPPRESS, add_help=False, allow_abbrev=False)
    group = parser.add_argument_group("options for routes with jobs, which cannot be abbreviated")
    for name, (placeholder, text) in _FLAGS.items():
        group.add_argument(f"--{name}", dest=name, action="append", metavar=placeholder, help=text)
    return parser
