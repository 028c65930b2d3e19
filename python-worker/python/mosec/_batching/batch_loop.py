"""Hot path. Takes batches from the channel, decodes their items, calls `forward` and sends the results.

`forward` runs in the main thread, one call at a time. A native thread watches the time limit and sends SIGALRM if
`forward` exceeds it. The channel skips requests that have expired or were cancelled.
"""

import contextlib
import gc
import time
from collections.abc import Callable, Mapping, Sequence
from typing import Any

from mosec import _facts, _progress, _traces, errors
from mosec._batching.codec import BatchCodec
from mosec._batching.events import EventSender
from mosec._batching.forward import Forward
from mosec._batching.grouped_batch import GroupedBatches
from mosec._batching.items import needs_groups
from mosec._batching.open_batches import OpenLimits, parse_limits
from mosec._batching.out_of_memory import is_out_of_memory
from mosec._batching.result_encoder import ResultEncoder
from mosec._native import Channel
from mosec._process import gpu_errors
from mosec._process.ending import exit_if_forked
from mosec._process.import_hook import before_import
from mosec._process.signals import reclaim_signals
from mosec._responses import failure
from mosec._responses.failure import FAILURES
from mosec._results.batch import batch_results
from mosec.context import Context
from mosec.errors import MosecTimeoutError
from mosec.log import MAX_IDS, current_request_ids, internal_logger
from mosec.worker import SSEWorker, Worker, header_names, worker_label

# Takes the place of a response if the request must run in another process.
_NO_RESPONSE = -1, b""

#: The code and payload of responses, by the position of their request in its batch.
Responses = dict[int, tuple[int, Any]]


class BatchLoop:
    """Takes batches from the channel, runs them and sends a response for each item."""

    def __init__(
        self,
        channel: Channel,
        worker: Worker,
        forward: Forward,
        timeout: float,
        may_repeat: bool = True,
        codec: BatchCodec | None = None,
    ) -> None:
        """`may_repeat`: whether `forward` may get an item again after a failed call."""
        if codec is None:
            codec = BatchCodec(worker, forward.keys, ResultEncoder(worker))
        self.codec = codec
        self.encoder = codec.encoder
        self.channel = channel
        # The clients of an `SSEWorker` would get its events twice.
        self.may_repeat = may_repeat and not isinstance(worker, SSEWorker)
        self.keys = forward.keys if forward.keys.methods else None
        self._needs_groups = needs_groups(worker) or self.keys is not None
        self._label = worker_label(worker)
        self._batching = worker.max_batch_size > 1
        #: Whether a half of a batch may need its payloads again.
        self.may_halve = self.may_repeat and self._batching
        self._forward = forward
        self._call: Callable[[Any, Any], Any] = forward.call
        self.worker = worker
        self._forward_started = channel.forward_started
        self._forward_ended = channel.forward_ended
        self._header_names = frozenset(header_names(type(worker)))
        self.timeout = timeout
        # The running batch, and the positions in it of the items for which user code runs.
        self.batch = 0
        self.positions: Sequence[int] = ()
        # Set while groups run, because their items may belong to several batches.
        self.contexts: list[Context] | None = None
        #: Duration of the latest group. `None` before the first one.
        self.group_seconds: float | None = None
        self._started_at = 0.0
        self._is_forward_running = False
        # The positions that `forward` has got in the running batch, if it runs without groups.
        self.forwarded: Sequence[int] = ()
        # Set after an error that leaves the GPU unusable. The process is replaced after its next responses.
        self.fatal_reason: str | None = None
        self._event_sender: EventSender | None = None
        if isinstance(worker, SSEWorker):
            self._event_sender = EventSender(channel)
            worker._send_event = self._event_sender.send

    def run(self, open_limits: Mapping[str, int] | None = None) -> None:
        """Runs batches until the node agent stops the worker. `open_limits`: set if batches may overtake others."""
        before_import(("opentelemetry",), self._follow_traces)
        token = current_request_ids.set(lambda: ",".join(self._current_ids(MAX_IDS)))
        try:
            self.take_batches(open_limits or {})
        finally:
            current_request_ids.reset(token)

    def take_batches(self, open_limits: Mapping[str, int]) -> None:
        """Takes each batch from the channel, and decides how it is divided among the calls of `forward`."""
        if self._needs_groups:
            self._run_grouped_batches(parse_limits(open_limits))
        else:
            self._run_batches()

    def _run_batches(self) -> None:
        next_batch, respond, batching = self.channel.next_batch, self.channel.respond, self._batching
        while (received := next_batch()) is not None:
            batch, items = received
            self.batch = batch
            # Drop all references to payloads before `respond`, so that their shared memory can be released with the
            # response.
            del received
            if batching:
                self.forwarded = ()
                results = self.run_batch(items)
                del items
                self.respond_to(results)
                del results  # release the results now, not after the next batch
            elif len(items) == 1:
                code, payload = self._run_item((0,), items.pop())
                respond(batch, [code], [payload])
                del payload
                if self.fatal_reason:
                    gpu_errors.replace_process(self.channel, self.fatal_reason, ())
            else:
                results = {}
                while items and not self.fatal_reason:
                    position = len(results)
                    results[position] = self._run_item((position,), items.pop(0))
                self.respond_to(results)
                del results

    def _run_grouped_batches(self, limits: OpenLimits | None) -> None:
        while (received := self.channel.next_batch()) is not None:
            batches = GroupedBatches(self, self.channel, self.worker.max_batch_size, limits)
            batches.add(received[0], enumerate(received[1]))
            del received
            batches.run()

    def respond_to(self, responses: Responses) -> None:
        """Responds to some or all requests of the running batch. Does not return after a fatal error."""
        if self.fatal_reason:
            self._replace_process(self.fatal_reason, responses)
        if responses:
            self._send(responses)

    def _replace_process(self, reason: str, responses: Responses) -> None:
        if final := {position: response for position, response in responses.items() if response is not _NO_RESPONSE}:
            self._send(final)
        started = self._request_ids(self.forwarded)
        gpu_errors.replace_process(self.channel, reason, [int(id_, 16) for id_ in started])

    def _send(self, responses: Responses) -> None:
        codes, payloads = zip(*responses.values(), strict=True)
        self.channel.respond(self.batch, list(codes), list(payloads), list(responses))

    def on_alarm(self, _signum: int, _frame: Any) -> bool:
        """Raises an error in a `forward` that exceeds its time limit. For other alarms, returns whether it runs."""
        if self._is_forward_running and time.monotonic() - self._started_at >= self.timeout:
            self._is_forward_running = False
            error = self.timeout_error()
            self._forward.interrupt(error)
            raise error
        return self._is_forward_running

    def _run_item(self, position: tuple[int], item: tuple[int, Any]) -> tuple[int, Any]:
        flags, data = item
        self.positions = position
        try:
            return self.encoder.encode(flags, self._timed_forward(self.codec.decode(flags, data, self)))
        except FAILURES as error:
            return self.error_response(error)

    def run_batch(self, items: list[tuple[int, Any]]) -> Responses:
        """Calls `forward` once with all items that could be decoded. Codec errors fail only the item they belong to."""
        responses: Responses = {}
        positions, inputs = [], []
        self.positions = current = [0]
        for position, (flags, data) in enumerate(items):
            current[0] = position
            try:
                inputs.append(self.codec.decode_for_batch(flags, data, self))
                positions.append(position)
            except FAILURES as error:
                responses[position] = self.error_response(error)
        if not positions:
            return responses
        self.positions = positions
        if not self.fatal_reason:
            self.forwarded = positions
        try:
            results = self.forward_group(inputs)
        except FAILURES as error:
            if not self.should_halve(error):
                return responses | dict.fromkeys(positions, self.error_response(error))
            needs_collection, results = is_out_of_memory(error), None
        if results is None:
            # Only outside the handler does the error release the memory of the failed call.
            del inputs
            if needs_collection:
                gc.collect()
            self.respond_to(responses)
            halves = GroupedBatches(self, self.channel, (len(positions) + 1) // 2)
            ran_for = time.monotonic() - self._started_at
            halves.add(self.batch, ((position, items[position]) for position in positions), ran_for)
            halves.run()
            return {}
        self.positions = current
        for position, result in zip(positions, results, strict=True):
            current[0] = position
            try:
                responses[position] = self.encoder.encode(items[position][0], result)
            except FAILURES as error:
                responses[position] = self.error_response(error)
        return responses

    def forward_group(self, inputs: list[Any]) -> list[Any]:
        """Calls `forward` with the items at `positions`. Returns one result for each."""
        if self.fatal_reason:
            raise RuntimeError(self.fatal_reason)
        if not self._batching:
            return [self._timed_forward(inputs[0])]
        results = self._timed_forward(inputs)
        if self._event_sender is not None and isinstance(results, (Mapping, str)):
            results = list(results)  # the results of an `SSEWorker` are not sent
        return batch_results(results, len(self.positions))

    def should_halve(self, error: BaseException) -> bool:
        """Returns whether the items at `positions` run again in two halves after this error."""
        if not self.may_repeat or len(self.positions) < 2:
            return False
        if not is_out_of_memory(error):
            # No client is there to repeat a job that has failed with another request.
            return self._mixes_jobs() and not (self.fatal_reason or gpu_errors.find_fatal(error))
        internal_logger().warning(
            "%s forward ran out of memory with %d items, and runs them in halves: lower max_batch_size or "
            "max_batch_cost (%s)",
            self._label,
            len(self.positions),
            errors.summarize(error),
        )
        return True

    def _mixes_jobs(self) -> bool:
        """Returns whether the items at `positions` belong to several requests, of which at least one is a job."""
        if _progress.send is None:  # the stage has no jobs
            return False
        contexts = self.contexts or [self.context(self.batch, position) for position in self.positions]
        return len({context.request_id for context in contexts}) > 1 and any(context.job_id for context in contexts)

    def report_shared_error(self, error: BaseException) -> None:
        """Logs the error of a call with items of several batches, which then run again separately."""
        self.fatal_reason = gpu_errors.find_fatal(error)
        internal_logger().warning(
            "%s forward failed with items of several batches, and runs them separately (%s)",
            self._label,
            errors.summarize(error),
        )

    def timeout_error(self) -> MosecTimeoutError:
        return MosecTimeoutError(f"forward timeout after {self.timeout:g}s")

    def _timed_forward(self, data: Any) -> Any:
        """Calls `forward` with a time limit."""
        ctx = self._ctx_argument() if self._forward.takes_context else None
        event_sender = self._event_sender
        if event_sender is not None:
            event_sender.batch = self.batch, self.positions
        reclaim_signals()
        self._started_at = time.monotonic()
        self._forward_started()
        try:
            self._is_forward_running = True
            return self._call(data, ctx)
        finally:
            self._is_forward_running = False  # must come first: from here on, late alarms are ignored
            exit_if_forked()
            self._forward_ended()
            if event_sender is not None:
                event_sender.batch = None

    def _follow_traces(self) -> None:
        self._call = self._call_in_trace

    def _call_in_trace(self, data: Any, ctx: Any) -> Any:
        states = [context._state for context in self.contexts or ()]
        for position in () if states else self.positions:
            with contextlib.suppress(IndexError):  # the item has ended
                states.append(self.channel.request_state(self.batch, position))
        if not (requests := [lines for state in states if (lines := state.headers())]):
            return self._forward.call(data, ctx)
        with _traces.in_batch(f"{type(self.worker).__name__}.forward", requests):
            return self._forward.call(data, ctx)

    def _ctx_argument(self) -> Any:
        contexts = self.contexts or [self.context(self.batch, position) for position in self.positions]
        return contexts if self._batching else contexts[0]

    def context(self, batch: int, position: int) -> Context:
        return Context(self.channel.request_state(batch, position), self._header_names)

    def error_response(self, error: BaseException) -> tuple[int, bytes]:
        """Logs an error of the requests at `positions`, and returns their response."""
        if not self.fatal_reason:
            self.fatal_reason = gpu_errors.find_fatal(error)
        elif self.contexts is None and not set(self.positions) <= set(self.forwarded):
            return _NO_RESPONSE  # the fatal error belongs to another call
        code, payload = failure.report(error, self._label, ",".join(self._current_ids()))
        if code == errors.INFERENCE and _progress.send is not None:
            with contextlib.suppress(IndexError):  # an item has ended
                contexts = self.contexts or [self.context(self.batch, position) for position in self.positions]
                # The gateway of a job promises with this line to remove the exception (gateway/src/request/job.rs).
                if contexts and all(_facts.EXCEPTION.find_line(context._state.headers()) for context in contexts):
                    payload += b"\0" + failure.for_operators(error)
        return code, payload

    def _current_ids(self, limit: int | None = None) -> list[str]:
        """Returns the ids of the requests for which user code runs."""
        if self.contexts is None:
            return self._request_ids(self.positions[:limit])
        return list(dict.fromkeys(context.request_id for context in self.contexts[:limit]))

    def _request_ids(self, positions: Sequence[int]) -> list[str]:
        """Returns the ids of these requests. Clients get them in the header `x-request-id`."""
        ids = []
        for position in dict.fromkeys(positions):
            with contextlib.suppress(IndexError):  # the item has ended, such as the stream of a slow client
                ids.append(self.context(self.batch, position).request_id)
        return ids
