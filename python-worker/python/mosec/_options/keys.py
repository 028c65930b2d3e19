"""Finds out where the API keys of a service are. The native server reads them."""

import argparse
import os
import warnings
from collections.abc import Sequence
from dataclasses import dataclass

# Options that users may confuse with `--keys-file`. `mosectl deploy` has `--keys`.
_SIMILAR_OPTIONS = {"--keys", "--key-file", "--keyfile"}


@dataclass(frozen=True)
class KeyOptions:
    """Whether requests need a key. If so, the keys are in `file`, or without a file in `MOSEC_KEYS`."""

    are_required: bool
    file: str | None


def parse_key_options(argv: Sequence[str] | None = None) -> KeyOptions:
    """Reads `--keys-file`, `MOSEC_KEYS_FILE` and `MOSEC_KEYS`.

    Unlike other options, empty values are not ignored, because a mistake would open the service to all clients.
    """
    # Abbreviations would take over options of the script, such as `--key` or `--k`.
    parser = argparse.ArgumentParser(add_help=False, allow_abbrev=False)
    parser.add_argument("--keys-file", default=os.environ.get("MOSEC_KEYS_FILE"))
    options, others = parser.parse_known_args(argv)
    file = options.keys_file
    if file == "":
        parser.error("expected a path for --keys-file or MOSEC_KEYS_FILE, found an empty value")
    if file is None:
        # These are only warnings, because the script may have such an option of its own.
        for name in _SIMILAR_OPTIONS.intersection(argument.partition("=")[0] for argument in others):
            # Many scripts ignore all warnings, and this one means that the service is open.
            with warnings.catch_warnings():
                warnings.filters = [entry for entry in warnings.filters if entry[:2] != ("ignore", None)]
                warnings.warn(f"{name} does not turn on API keys: use --keys-file or MOSEC_KEYS", RuntimeWarning, 4)
        return KeyOptions(are_required="MOSEC_KEYS" in os.environ, file=None)
    return KeyOptions(are_required=True, file=os.path.abspath(file))
