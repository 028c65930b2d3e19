"""Sends the samples alone and together."""

import contextlib
import json
import random
import time
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from http.client import HTTPConnection
from typing import Any, NamedTuple

from mosec._batch_check import answers
from mosec._batch_check.answers import Answer
from mosec._batch_check.sharing import Burst, Trace, count_sharing
from mosec._batch_check.verdict import Observations

#: Each sample is sent at least eight times, and all answers stay in memory.
MAX_SAMPLES = 1000
#: The default `capacity` of a pipeline.
MAX_CONCURRENCY = 1024
# In addition to the given order and its reverse.
_SHUFFLED_ORDERS = 3
_OVERLOAD_STATUSES = (408, 429, 503)
_MAX_ERROR_CHARACTERS = 1000


class Sample(NamedTuple):
    body: bytes
    headers: Mapping[str, str]


class _Response(NamedTuple):
    status: int
    answer: Answer
    trace: Trace
    #: The header `mosec-bench`, or an empty text.
    settings: str


@dataclass
class Sender:
    connect: Callable[[], HTTPConnection]
    path: str
    samples: Sequence[Sample]
    #: Replaces the decoding by the content type.
    decode: Callable[[bytes], Any] | None

    def observe(self, concurrency: int) -> Observations:
        """Raises `AssertionError` if a sample fails alone, or if the service is overloaded."""
        indexes = range(len(self.samples))
        alone = self._send_alone([*indexes, *reversed(indexes)])
        metrics_before = self._read_metrics()
        together, bursts = [], []
        for burst in plan_bursts(len(self.samples), concurrency):
            responses, ms = self._send_together(burst)
            _require_capacity(responses)
            together.append([response.answer for response in responses])
            bursts.append(Burst([response.trace for response in responses], ms))
        metrics = metrics_before, self._read_metrics()
        # A clock that has advanced during the bursts now also differs alone.
        alone += self._send_alone(indexes)
        settings = alone[-1].settings
        stages = json.loads(settings)["stages"] if settings else None
        names = [_name(index) for index in indexes]
        sharing = count_sharing(stages, bursts, metrics)
        return Observations(names, [response.answer for response in alone], together, sharing)

    def _send_alone(self, indexes: Sequence[int]) -> list[_Response]:
        responses = []
        for index in indexes:
            (response,), _ = self._send_together([index])
            if response.answer.error is not None:
                raise AssertionError(f"{_name(index)} fails alone: {response.answer.error}")
            responses.append(response)
        return responses

    def _send_together(self, indexes: Sequence[int]) -> tuple[list[_Response], float]:
        """Returns the responses and their time in ms. Sends the last bytes together, so quick stages get batches."""
        with contextlib.ExitStack() as stack:
            threads = stack.enter_context(ThreadPoolExecutor(len(indexes)))
            connections = [stack.enter_context(contextlib.closing(self.connect())) for _ in indexes]
            samples = [self.samples[index] for index in indexes]
            # The gateway may respond and disconnect before it has the body, for example with 413.
            for connection, (body, headers) in zip(connections, samples, strict=True):
                own_headers = {"content-length": str(len(body)), "mosec-trace": "bench"}
                with contextlib.suppress(BrokenPipeError, ConnectionResetError):
                    connection.request("POST", self.path, body[:-1], {**headers, **own_headers})
            started = time.monotonic()
            for connection, (body, _) in zip(connections, samples, strict=True):
                with contextlib.suppress(BrokenPipeError, ConnectionResetError):
                    connection.send(body[-1:])
            responses = list(threads.map(self._receive, connections, indexes))
            return responses, (time.monotonic() - started) * 1000

    def _receive(self, connection: HTTPConnection, index: int) -> _Response:
        with connection.getresponse() as response:
            head_at = time.monotonic()
            body = response.read()
            stream_ms = (time.monotonic() - head_at) * 1000
        answer = self._to_answer(index, response.status, response.getheader("content-type", ""), body)
        trace = Trace(index, _to_utf8(response.getheader("server-timing", "")), stream_ms)
        return _Response(response.status, answer, trace, _to_utf8(response.getheader("mosec-bench", "")))

    def _to_answer(self, index: int, status: int, content_type: str, body: bytes) -> Answer:
        if status >= 300:
            text = body.decode(errors="replace")[:_MAX_ERROR_CHARACTERS]
            return Answer(index, error=f"status {status}: {text.strip()}")
        if self.decode is not None:
            return Answer(index, answers.to_plain(self.decode(body)))
        try:
            return Answer(index, answers.decode(content_type, body))
        except answers.StreamError as error:
            return Answer(index, error=f"error in the stream: {error}")

    def _read_metrics(self) -> str:
        with contextlib.closing(self.connect()) as connection:
            connection.request("GET", "/metrics", headers=dict(self.samples[0].headers))
            with connection.getresponse() as response:
                return response.read().decode(errors="replace")


def plan_bursts(samples: int, concurrency: int) -> list[list[int]]:
    """Returns the indexes of the samples in each burst. Samples are repeated to fill the last burst of an order."""
    length = -(-samples // concurrency) * concurrency
    given = [position % samples for position in range(length)]
    orders = [given, given[::-1]]
    generator = random.Random(0)
    orders += [generator.sample(given, length) for _ in range(_SHUFFLED_ORDERS)]
    return [order[start : start + concurrency] for order in orders for start in range(0, length, concurrency)]


def _require_capacity(responses: Sequence[_Response]) -> None:
    for response in responses:
        if response.status in _OVERLOAD_STATUSES:
            raise AssertionError(
                f"the service cannot take {len(responses)} requests at once: lower the option `concurrency`, or raise "
                f"the timeout of the service ({response.answer.error})"
            )


def _name(index: int) -> str:
    return f"sample {index + 1}"


def _to_utf8(header: str) -> str:
    """`http.client` reads headers as Latin-1, but the gateway writes the names of stages as UTF-8."""
    return header.encode("latin-1").decode(errors="replace")
