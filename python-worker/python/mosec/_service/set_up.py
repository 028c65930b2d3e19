"""Prepares this process for serving: its standard streams, port, directory and signals."""

import contextlib
import linecache
import os
import shutil
import signal
import socket
import sys
import tempfile
import threading
from collections.abc import Iterator

from mosec._native import StopHandle
from mosec._process.signals import survive_closed_connections
from mosec.args import Options, is_hosted, own_arguments


def open_missing_standard_streams() -> None:
    """Opens `/dev/null` for missing standard streams. Otherwise the next file or socket would become one of them."""
    for number in range(3):
        try:
            os.fstat(number)
        except OSError:
            os.open(os.devnull, os.O_RDWR)  # uses the lowest free number


@contextlib.contextmanager
def working_directory(options: Options) -> Iterator[str]:
    """Provides the directory of `--path`. If it does not exist, creates it and removes it at the end.

    Without `--path`, provides a temporary directory for dry runs, and an empty string otherwise.
    """
    if options.path is None:
        directory = tempfile.TemporaryDirectory(prefix="mosec_") if options.dry_run else contextlib.nullcontext("")
        with directory as path:
            yield path
        return
    is_new = not os.path.isdir(options.path)
    os.makedirs(options.path, exist_ok=True)
    try:
        yield options.path
    finally:
        if is_new:
            shutil.rmtree(options.path, ignore_errors=True)


def may_be_test() -> bool:
    """Returns whether this program may pass its server to `TestClient`, instead of using the configured port."""
    if any(argument.partition("=")[0] == "--port" for argument in own_arguments()):
        return False
    # A script may import its server before the client.
    script = "".join(linecache.getlines(getattr(sys.modules["__main__"], "__file__", None) or ""))
    return is_hosted() or "mosec.testing" in sys.modules or "mosec.testing" in script


def check_port(address: str, port: int) -> None:
    """Checks that the address is valid and the port is free before models are loaded, which can take long."""
    try:
        addresses = socket.getaddrinfo(address, port, type=socket.SOCK_STREAM)
    except OSError as error:
        raise RuntimeError(f"`--address {address}` cannot be resolved: {error}") from error
    if port == 0:
        return
    family, kind, protocol, _, target = addresses[0]
    with socket.socket(family, kind, protocol) as probe:
        probe.settimeout(1)
        if probe.connect_ex(target) == 0:
            raise RuntimeError(f"{address}:{port} is in use. Please change to a free one (use `--port`).")


@contextlib.contextmanager
def stop_after_signals(stop_handle: StopHandle) -> Iterator[bool]:
    """Makes SIGTERM and SIGINT stop the server. Provides whether the signals belong only to the server."""
    is_main_thread = threading.current_thread() is threading.main_thread()
    # The handlers of a script stay installed after the server has stopped, as in MOSEC, so a signal does not
    # interrupt the clean-up. A notebook needs its own handlers again.
    owns_signals = is_main_thread and not is_hosted()
    if is_main_thread:
        survive_closed_connections()
    previous = {
        number: signal.signal(number, lambda number, _frame: stop_handle.stop_after_signal(number))
        for number in ((signal.SIGTERM, signal.SIGINT) if is_main_thread else ())
    }
    try:
        yield owns_signals
    finally:
        if not owns_signals:
            for number, handler in previous.items():
                signal.signal(number, handler or signal.SIG_DFL)
