"""Collects the flags that `python server.py` shares with `mosec-gateway`. gateway/src/options checks their values.

They have their own parser, which accepts no abbreviations. In MOSEC's parser, they would make abbreviations such as
`--co` ambiguous, and would capture flags of the script such as `--tls`.
"""

import argparse
import os
import re
import sys
import warnings
from collections.abc import Sequence

from mosec import _native

# The placeholder and the help of each flag.
_FLAGS = {
    "cors-origins": ("ORIGINS", "origins of web pages that may call the routes, such as https://app.example.com, or *"),
    "tls-cert": ("FILE", "PEM file with the certificate chain for HTTPS; reloaded when it changes"),
    "tls-key": ("FILE", "PEM file with the private key of the certificate"),
    "trusted-proxies": ("NETWORKS", "proxies whose x-forwarded-for header names the client, such as 10.0.0.0/8"),
    "max-client-connections": ("NUMBER", "maximum number of connections of one client address"),
    "max-client-uploads": ("NUMBER", "maximum number of bodies that one client address is still sending"),
    "admin": ("IP:PORT", "serve /metrics and health checks on this address instead of the port for clients"),
    "health-paths": ("PATHS", "further paths for health checks, such as /ping; they fail while a route has no worker"),
    "access-log": ("BOOL", "write one line of JSON for each request to standard output"),
}
# Names that other servers use. If one was ignored silently, a service could run without TLS.
_SIMILAR_FLAGS = {
    "--ssl-certfile": "--tls-cert",
    "--certfile": "--tls-cert",
    "--tls_cert": "--tls-cert",
    "--ssl-keyfile": "--tls-key",
    "--tls_key": "--tls-key",
    "--cors-origin": "--cors-origins",
    "--cors_origins": "--cors-origins",
}


def collect(argv: Sequence[str]) -> tuple[str, ...]:
    """Returns the settings of the command line and the environment, each in the form `--name=value`."""
    # This is only a warning, because the script may have such a flag of its own.
    given = {argument.partition("=")[0] for argument in argv}
    for name in _SIMILAR_FLAGS.keys() & given:
        warnings.warn(f"the server ignores {name}: use {_SIMILAR_FLAGS[name]}", RuntimeWarning, 5)
    # Warnings could become errors, and earlier releases have accepted the following flags of a script.
    spellings = {_spelling(name): f"--{name}" for name in _FLAGS}
    for name in sorted(given - _SIMILAR_FLAGS.keys()):
        if name.startswith("--") and (meant := spellings.get(_spelling(name), name)) != name:
            print(f"note: the server ignores {name}: use {meant}", file=sys.stderr)
    if "--otlp-endpoint" in given and "MOSEC_OTLP_ENDPOINT" not in os.environ:
        print("note: the server ignores --otlp-endpoint: set MOSEC_OTLP_ENDPOINT for its traces", file=sys.stderr)
    if any(not _is_bool(value) for value in _parse_all(argv)["access-log"]):
        warnings.warn("the server ignores --access-log with this value: use --access-log=true", RuntimeWarning, 5)
    flags = []
    for name, values in _parse(argv).items():
        variable = os.environ.get(f"MOSEC_{name.upper().replace('-', '_')}")
        flags += [f"--{name}={value}" for value in values or filter(None, [variable])]
    return tuple(flags)


def names_in(argv: Sequence[str]) -> list[str]:
    """Returns the flags of a command line that configure the gateway."""
    return [f"--{name}" for name, values in _parse(argv).items() if values]


def has_access_log(argv: Sequence[str]) -> bool:
    """Returns whether a command line or the environment turns the access log on."""
    value = [os.environ.get("MOSEC_ACCESS_LOG", ""), *_parse(argv)["access-log"]][-1]
    return _is_bool(value) and _native.parse_bool(value)


def _spelling(flag: str) -> str:
    """Returns a flag without its separators and its plural."""
    return re.sub("[-_]", "", flag).removesuffix("s")


def _is_bool(value: str) -> bool:
    try:
        _native.parse_bool(value)
    except ValueError:
        return False
    return True


def _parse_all(argv: Sequence[str]) -> dict[str, list[str]]:
    return vars(_parser(_FLAGS).parse_known_args(argv)[0])


def _parse(argv: Sequence[str]) -> dict[str, list[str]]:
    given = _parse_all(argv)
    # A script may have a flag with this name for a file of its own.
    given["access-log"] = list(filter(_is_bool, given["access-log"]))
    # Scripts may use this common word for a flag of their own. Its value then does not look like a port.
    given["admin"] = [value for value in given["admin"] if value and re.fullmatch(r"(.*:)?\d+", value)]
    return given


def format_help() -> str:
    keys = ("FILE", "file with the API keys that requests need; MOSEC_KEYS can contain the keys instead")
    traces = "To send OpenTelemetry traces, set MOSEC_OTLP_ENDPOINT, such as http://localhost:4318."
    return f"{_parser(_FLAGS | {'keys-file': keys}).format_help()}\n{traces}\n"


def _parser(flags: dict[str, tuple[str, str]]) -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(usage=argparse.SUPPRESS, add_help=False, allow_abbrev=False)
    group = parser.add_argument_group("options for public services, which cannot be abbreviated")
    for name, (placeholder, text) in flags.items():
        option = group.add_argument(f"--{name}", dest=name, action="append", default=[], metavar=placeholder, help=text)
        if name in ("admin", "access-log"):
            option.nargs, option.const = "?", "true" if name == "access-log" else None
    return parser
