"""Native extension of the package."""

from collections.abc import Callable, Sequence
from typing import Any, final

from typing_extensions import Buffer  # in the standard library since Python 3.12; type checkers provide it

__all__ = [
    "IS_PORTABLE",
    "Channel",
    "DryRun",
    "RequestState",
    "StopHandle",
    "__version__",
    "encode_json",
    "indent_json",
    "mask_secrets",
    "parse_bool",
    "parse_choice",
    "parse_number",
    "parse_parts",
    "parse_size",
    "parse_time",
    "remember_secrets",
    "run_program",
    "read_settings",
    "conda_hint",
    "container_listeners",
    "argument_hint",
    "worker_keys",
    "serve",
]

__version__: str
IS_PORTABLE: bool  # whether this process runs the code for macOS

@final
class Channel:
    """A worker's connection to the node agent."""

    @staticmethod
    def attach() -> tuple[Channel, str]:
        """Opens the channel on standard input. Returns the channel and the worker's specification as JSON."""

    def create_socket_dir(self) -> str:
        """Creates the directory for the sockets of this process, and returns its path."""

    def report_warm_up(self) -> None:
        """Reports that the worker runs its examples."""

    def report_splitting(self) -> None:
        """Reports that the worker splits its requests into items."""

    def report_progress(self, request: int, thousandths: int) -> None:
        """Reports the finished share of a job."""

    def report_loop_time(self, watched_ms: int, blocked_ms: int) -> None:
        """Reports the time with requests since the last call, and the part in which the event loop was blocked."""

    def report_exception(self, text: str) -> None:
        """Reports a server error, which the status shows if the replica keeps failing."""

    def report_warning(self, text: str, has_ended: bool) -> None:
        """Adds a warning to the status of the replica, or removes it."""

    def report_ready(self) -> None:
        """Reports that the worker accepts batches."""

    def report_engine_ready(self, address: str) -> None:
        """Reports that an engine accepts connections at `address`: the path of a Unix socket, or `host:port`."""

    def report_failed_start(self, traceback: str) -> None:
        """Reports that the worker could not start, with the traceback of the error."""

    def report_broken(self, reason: str, started: list[int]) -> None:
        """Asks the node agent to replace this process. `started`: ids of the requests for which user code has run."""

    def enable_views(self) -> None:
        """Makes `next_batch` return payloads as `memoryview`s. Large payloads are views of shared memory."""

    def next_batch(self) -> tuple[int, list[tuple[int, Any]]] | None:
        """Waits for the next batch and skips expired and cancelled items. Returns `None` if the worker must stop.

        Payloads are `bytearray`s, or `memoryview`s after `enable_views`. Large results of an earlier stage are always
        `memoryview`s.
        """

    def poll_batch(self, seconds: float) -> tuple[int, list[tuple[int, Any]]] | None:
        """Like `next_batch`, while other batches are unfinished. Returns `None` if none arrives in time."""

    def begin_turn(self, batches: list[tuple[int, int]]) -> None:
        """Reports the batches for which user code runs from now on, each with its number of items in the call."""

    def set_aside(self, batch: int) -> None:
        """Asks for another batch although this one is not finished."""

    def respond(
        self, batch: int, codes: list[int], payloads: list[Buffer | list[Buffer]], indexes: list[int] | None = None
    ) -> None:
        """Responds to the items of a batch at `indexes`, or else to all in order. A list of buffers is one payload."""

    def send_event(self, batch: int, index: int, text: str) -> None:
        """Sends an event for one item. Does nothing if the item has expired or was cancelled."""

    def request_state(self, batch: int, index: int) -> RequestState:
        """Returns the state of one item of a batch."""

    def forward_started(self) -> None:
        """Starts the timer of the stage's time limit."""

    def forward_ended(self) -> None:
        """Stops the timer of the stage's time limit."""

@final
class RequestState:
    """Current state of a request. Can be used after the response has been sent."""

    def flags(self) -> int:
        """Returns the flags of the item, which include its route."""

    def request_id(self) -> int:
        """Returns the request's id."""

    def headers(self) -> bytes:
        """Returns the client headers that any stage lists in `request_headers`, one `name:value` per line."""

    def deadline(self) -> float:
        """Returns the deadline on the clock of `time.monotonic`, or infinity if there is none."""

    def cancelled(self) -> bool:
        """Returns whether the request has expired, was cancelled or already has a response."""

@final
class StopHandle:
    """Stops a running server from Python, and reports its port and its error. Only the first stop has an effect."""

    def __new__(cls) -> StopHandle: ...
    def stop_with_error(self, reason: str) -> None:
        """Finishes in-flight requests, then ends the server with an error."""

    def stop_after_signal(self, number: int) -> None:
        """Finishes in-flight requests, then ends the server normally."""

    def stop(self) -> None:
        """Same as `stop_after_signal`, without a signal."""

    def port(self) -> int | None:
        """Returns the port, or `None` if it has not been opened yet."""

    def error(self) -> str | None:
        """Returns the error with which the server has ended, if any."""

@final
class DryRun:
    """A service without a port, for dry runs."""

    def __new__(cls, config: str) -> DryRun: ...
    def send(self, route: int, payloads: list[bytes]) -> list[tuple[int, bytes]]:
        """Sends requests to a route at the same time and returns their responses in order."""

    def pids(self) -> list[int | None]:
        """Returns the process id of each stage's first worker, or `None` if it is not running."""

    def stop(self) -> None:
        """Stops the workers. Does nothing if they are already stopped."""

def serve(config: str, stop: StopHandle) -> int:
    """Runs the server until the process gets a signal or `stop` is used. Returns the process's exit code."""

def run_program(name: str, args: list[str]) -> int:
    """Runs one of the command-line programs. Returns its exit code."""

def encode_json(value: Any, on_non_finite: Callable[[Any], None] | None = None, /) -> bytes | None:
    """Same as `json.dumps(value, indent=2)` for built-in types. Returns `None` for values that need `json.dumps`.

    Calls `on_non_finite` with the value if it contains NaN or infinity.
    """

def indent_json(compact: bytes) -> bytes:
    """Indents JSON that has no blanks. Returns it unchanged if the result would exceed 64 MiB."""

def remember_secrets(uses: str) -> None:
    """Reads the values of this worker's secrets. `uses`: the key `secrets` of its stage as JSON."""

def mask_secrets(data: bytes) -> bytes:
    """Replaces these values by `***`."""

def read_settings(manifest: str) -> str:
    """Converts a manifest to a specification. Both are JSON. The `ValueError` has a line for each mistake."""

def container_listeners(pid: int, id: str, port: int) -> list[tuple[str, int]]:
    """Returns the addresses on which a container listens, without random ports other than `port`."""

def conda_hint(error: str) -> str | None:
    """Returns the setting to add if an error says that a common program or library is missing."""

def argument_hint(name: str) -> str | None:
    """Returns the setting to use instead of an unknown argument, if users often guess its name."""

def worker_keys() -> list[str]:
    """Returns the keys of a stage with a worker in a manifest."""

def parse_time(text: str, whole: bool = True) -> float:
    """Parses a time with a unit, and returns seconds. `whole`: whether it must be whole milliseconds.

    Like the next functions, raises `ValueError` if the text is invalid.
    """

def parse_size(text: str) -> int:
    """Parses a size, or a number of bytes."""

def parse_number(text: str) -> int:
    """Parses a whole number that is not negative."""

def parse_parts(text: str, whole: int) -> int:
    """Parses a decimal number such as "0.5" or "500m", and multiplies it by `whole`."""

def parse_bool(text: str) -> bool:
    """Parses a word for true or false."""

def parse_choice(text: str, names: Sequence[str]) -> str:
    """Returns the one of `names` that `text` spells."""
