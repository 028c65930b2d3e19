"""Options of a service. The command line overrides the environment. Unknown options are ignored."""

import argparse
import os
import re
import sys
import warnings
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import PurePath
from typing import Any, NoReturn

from mosec import _old_names, env
from mosec._options import abbreviations, http_flags, job_flags
from mosec._options.stage import Default

_DEFAULT_WAIT = 10
# Programs that run a service's code and have their own command line: test runners and kernels of notebooks.
_HOSTS = {
    "pytest",
    "py.test",
    "_jb_pytest_runner.py",
    "run_pytest_script.py",
    "unittest",
    "ipykernel",
    "ipykernel_launcher.py",
    "colab_kernel_launcher.py",
}


@dataclass(frozen=True)
class Options:
    """Options of a `Server`. Times are in milliseconds."""

    address: str
    port: int
    timeout: int
    forward_grace: int
    wait: int
    capacity: int
    max_request_bytes: int
    namespace: str
    log_level: str
    compression: bool
    dry_run: bool
    reload: bool
    path: str | None
    #: Whether workers get the terminal, for `breakpoint()`.
    debugger: bool
    http_flags: tuple[str, ...] = ()
    #: Whether the user has set `timeout`. If not, longer timeouts of stages extend it.
    has_timeout: bool = False


def parse_options(argv: Sequence[str] | None = None) -> Options:
    """Parses the options. An invalid value ends the program with status 2, as in argparse."""
    argv = own_arguments() if argv is None else argv
    values = parse_arguments(argv)
    if values.wait != _DEFAULT_WAIT:
        warnings.warn("`--wait` is deprecated, use `max_wait_time` of the worker", DeprecationWarning, stacklevel=4)
    # Services in production may set `--debug` or its variable only to get more logs.
    debugger = "--debug" in argv and _is_in_foreground()
    if values.debug and not debugger:
        warnings.warn("`--debug` only sets the log level here: use `--log-level debug`", DeprecationWarning, 4)
    return Options(
        address=values.address,
        port=values.port,
        timeout=values.timeout,
        forward_grace=values.forward_grace,
        wait=values.wait,
        capacity=values.capacity,
        max_request_bytes=values.max_request_size,
        namespace=values.namespace,
        log_level=_effective_log_level(values),
        compression=values.compression,
        dry_run=values.dry_run,
        reload=values.reload,
        path=values.path,
        debugger=debugger,
        http_flags=http_flags.collect(argv),
        has_timeout=not isinstance(values.timeout, Default),
    )


def is_hosted() -> bool:
    """Returns whether the running program is a test runner or a notebook, and not the script of a service."""
    path = PurePath(sys.argv[0] if sys.argv else "")
    name = path.parent.name if path.name == "__main__.py" else path.name
    # `unittest` calls itself "python -m unittest", and the processes of pytest-xdist have no name.
    return name.rpartition(" -m ")[2] in _HOSTS or (name == "-c" and "xdist" in sys.modules)


def own_arguments() -> list[str]:
    """Returns the command line, unless it belongs to another program. For example, pytest also has `--timeout`."""
    return [] if is_hosted() else [str(argument) for argument in sys.argv[1:]]


def parse_arguments(argv: Sequence[str] | None = None) -> argparse.Namespace:
    """Returns the options under their command-line names. Ignores unknown options."""
    return _parse(_ParserWithHttpHelp(description="Serve the workers of this script.", epilog=_EPILOG), argv)


def log_level(argv: Sequence[str] | None = None) -> str:
    """Returns only the log level, for loggers that are created before or without a server.

    Returns "info" if the arguments are invalid, so that creating a logger never ends the program.
    """
    try:
        return _effective_log_level(_parse(_RaisingParser(add_help=False), argv))
    except (_BadArguments, RuntimeWarning):  # the program may have turned warnings into errors
        return "info"


class _ParserWithHttpHelp(argparse.ArgumentParser):
    def format_help(self) -> str:
        return f"{super().format_help()}\n{job_flags.format_help()}\n{http_flags.format_help()}"


class _BadArguments(Exception):
    pass


class _RaisingParser(argparse.ArgumentParser):
    """Raises an exception for invalid arguments instead of exiting."""

    def error(self, message: str) -> NoReturn:
        raise _BadArguments(message)


_EPILOG = (
    "All options except --wait and --reload can also be set as environment variables: MOSEC_PORT=8080 is the same as"
    " --port 8080."
)


def _is_in_foreground() -> bool:
    """Returns whether standard input is a terminal, and this process is not a background job of it."""
    try:
        return os.tcgetpgrp(0) == os.getpgrp()
    except OSError:
        return False


def _effective_log_level(values: argparse.Namespace) -> str:
    return "debug" if values.debug else values.log_level


def _flag(convert: Callable[[str], object]) -> Callable[[str], object]:
    """Makes argparse show the reason why `convert` rejects a value."""

    def convert_flag(text: str) -> object:
        try:
            return convert(text)
        except ValueError as error:
            raise argparse.ArgumentTypeError(f"invalid value {text!r}: {error}") from None

    return convert_flag


def _parse(parser: argparse.ArgumentParser, argv: Sequence[str] | None) -> argparse.Namespace:
    """Adds all options to the parser and parses the arguments. Environment variables override the defaults."""
    _add_options(parser)
    try:
        argv = _expand(own_arguments() if argv is None else argv)
    except abbreviations.AmbiguousError as error:
        parser.error(str(error))
    # argparse would read a flag of the script such as `-host` as `-h` with a value.
    argv = [argument for argument in argv if argument == "-h" or not argument.startswith("-h")]
    return parser.parse_known_args(argv, namespace=env.get_env_namespace())[0]


def _expand(argv: Sequence[str]) -> list[str]:
    parser = _add_options(_RaisingParser(add_help=False))

    def is_valid(arguments: list[str]) -> bool:
        try:
            namespace = parser.parse_known_args(arguments)[0].namespace
        except _BadArguments:
            return False
        return re.fullmatch("[a-zA-Z_:][a-zA-Z0-9_:]*", namespace) is not None

    return abbreviations.expand(argv, [*parser._option_string_actions, "--help"], is_valid)


def _add_options(parser: argparse.ArgumentParser) -> argparse.ArgumentParser:
    parser.allow_abbrev = False

    def option(flag: str, **settings: Any) -> None:
        if "action" not in settings and "type" not in settings:
            settings["type"] = _flag(env.CONVERTERS[flag.removeprefix("--").replace("-", "_")])
        parser.add_argument(flag, **settings)

    option("--path", metavar="DIR", help="working directory; if it does not exist, it is created and removed on exit")
    option("--capacity", default=Default(1024), help="maximum queue length of each stage (%(default)s)")
    option(
        "--timeout",
        default=Default(3000),
        help="maximum time for a request, in milliseconds or with a unit (%(default)s, plus longer timeouts of stages)",
    )
    option(
        "--forward-grace",
        default="10s",
        help="extra time for a forward that exceeds its timeout, before its worker is replaced (%(default)s)",
    )
    option(
        "--wait",
        type=_flag(env.milliseconds),
        default=_DEFAULT_WAIT,
        help="deprecated: maximum time that a batch waits for more requests, in milliseconds",
    )
    option("--address", default="0.0.0.0", help="address or host name to listen on (%(default)s)")
    option("--port", default=8000, help="port to listen on (%(default)s)")
    option("--namespace", default="mosec_service", help="prefix of the metrics (%(default)s)")
    option(
        "--debug",
        action="store_true",
        help="same as --log-level debug; in a terminal also: one worker per stage, no timeouts, and breakpoint() works",
    )
    option("--log-level", default="info", help="debug, info, warning or error (%(default)s)")
    option(
        "--dry-run",
        action="store_true",
        help="start one worker per stage, run the first stage's example through the service, report and exit",
    )
    option(
        "--compression", action="store_true", help="support request and response bodies compressed with gzip or zstd"
    )
    option(
        "--max-request-size",
        default=Default(10 * 1024 * 1024),
        help="maximum request body size in bytes or with a unit, after decompression (%(default)s)",
    )
    option("--reload", action="store_true", help="for development: restart when a file of the service changes")
    return parser


_old_names.add_to(__name__)
