"""Runs the calls of a handle: waits for a slot, sends the item and reads the response."""

import asyncio
from collections.abc import AsyncGenerator, Mapping
from typing import Any

from mosec import _traces, errors
from mosec._calls import formats, timing
from mosec._calls.link import DATA, END, INTERRUPTED, PROGRESS, RESULT, TIMING, Call, Frame, Link
from mosec._calls.scope import Scope, current
from mosec._calls.slots import Slots
from mosec._responses.call_encoder import SHARED_ERROR
from mosec._responses.complete import parse_lines, serialize_ipc, unpack
from mosec.errors import CallError
from mosec.worker import Worker

# Open calls of one request to one stage. A process has twice as many, so that a fan-out leaves room for other requests.
CALLS_PER_REQUEST = 128
# Maximum size of an item, a result or a part. Same as in node-agent/src/calls/frame.rs.
_MAX_MIB = 64


class InterruptedCallError(CallError):
    """The callee was lost during its response. The call may run again, but only once, because it may be the cause."""


class Callee:
    """A stage that this process calls."""

    #: Its codecs encode the items and decode the results.
    caller: Worker

    def __init__(self, link: Link, description: dict[str, Any], slots: int, may_repeat: bool) -> None:
        self.stage: str = description["stage"]
        self._index: int = description["index"]
        self._is_engine = description["kind"] == "engine"
        self._shares_process = description["kind"] != "batches"
        self._label = timing.label(self._index, self.stage)
        self._may_repeat = may_repeat
        self._link = link
        self._slots = Slots(slots)

    def current_scope(self) -> Scope:
        if (scope := current.get()) is None:
            raise RuntimeError(
                f"cannot call the stage {self.stage!r} outside a request, such as in `__init__` or in a thread: "
                "keep the handle in an attribute, and await the call in `forward`"
            )
        return scope

    async def call(self, scope: Scope, item: Any, path: str | None, headers: Mapping[str, str] | None) -> Any:
        self._check_start(scope)
        if (own_slots := scope.slots.get(self._index)) is None:
            own_slots = scope.slots[self._index] = Slots(CALLS_PER_REQUEST)
        await own_slots.acquire()
        try:
            await self._slots.acquire()
            try:
                return await self._call_now(scope, item, path, headers, not scope.is_repetition)
            except InterruptedCallError:  # `forward` has seen no part yet
                return await self._call_now(scope, item, path, headers, False)
            finally:
                self._slots.release()
        finally:
            own_slots.release()

    async def stream(
        self, scope: Scope, item: Any, path: str | None, headers: Mapping[str, str] | None
    ) -> AsyncGenerator[Any, None]:
        """Takes no slot, because the loop over the parts may make further calls."""
        self._check_start(scope)
        call = self._open(scope, item, path, headers)
        try:
            frame = await self._first_frame(scope, call)
            if frame[0] == RESULT:
                yield self._result(frame)
                return
            body, size = self._body(scope, frame), 0
            while (data := await self._next_data(call, not scope.is_repetition)) is not None:
                self._check_result_size(size := size + len(data))
                if body.is_stream:
                    scope.record_progress()
                for part in body.feed(data):
                    size = 0
                    yield part
            for part in body.end():
                yield part
        except CallError as error:
            self._record_error(scope, error)
            raise
        finally:
            self._close(scope, call)

    async def _call_now(
        self, scope: Scope, item: Any, path: str | None, headers: Mapping[str, str] | None, is_first: bool
    ) -> Any:
        call = self._open(scope, item, path, headers)
        try:
            frame = await self._first_frame(scope, call)
            if frame[0] == RESULT:
                return self._result(frame)
            body, size = self._body(scope, frame), 0
            parts: list[Any] = []
            while (data := await self._next_data(call, is_first)) is not None:
                self._check_result_size(size := size + len(data))
                if body.is_stream:
                    scope.record_progress()
                parts += body.feed(data)
            return body.join([*parts, *body.end()])
        except CallError as error:
            self._record_error(scope, error)
            raise
        finally:
            self._close(scope, call)

    def _record_error(self, scope: Scope, error: CallError) -> None:
        """Finds out whether a neighbor or an overload may have caused an error."""
        error.stage = self.stage
        is_from_server = "mosec-error" in error.headers  # and not an `HTTPError` of the callee
        mark = ""
        if error.status in ((429,) if is_from_server else (429, 503) if self._is_engine else ()):
            mark = "busy"
        elif self._shares_process and is_from_server and error.status in (408, 503):
            mark = "crash"
        elif self._is_engine and error.status >= 500 and isinstance(error.detail, dict) and not error.headers:
            mark = "crash"  # an event in its stream
        if mark := error.headers.pop(SHARED_ERROR, mark):
            scope.record_shared_error(mark)

    def _check_start(self, scope: Scope) -> None:
        if asyncio.get_running_loop() is not self._link.loop:
            raise RuntimeError(
                f"cannot call the stage {self.stage!r} in another event loop: await the call in `forward`, or use "
                "`asyncio.run_coroutine_threadsafe` with the loop of `forward`"
            )
        if not scope.may_call():
            raise RuntimeError(
                f"cannot call the stage {self.stage!r} after `forward` has ended: await the call before, or pass its "
                "task to `mosec.keep_task`"
            )

    def _open(self, scope: Scope, item: Any, path: str | None, headers: Mapping[str, str] | None) -> Call:
        if not scope.may_call():  # the request has ended while the call waited for a slot
            raise asyncio.CancelledError
        if self._is_engine:
            lines, payload = formats.engine_request(item, path, headers)
        elif path is None and headers is None:
            lines, payload = scope.path_line + scope.key_line, serialize_ipc(self.caller, item)
        else:
            raise TypeError(f"`path` and `headers` are for engines, but {self.stage!r} is a worker: pass only the item")
        if len(payload) > _MAX_MIB << 20:
            text = f"the item of a call has {len(payload)} bytes, but the limit is {_MAX_MIB} MiB: split it"
            raise CallError(413, text, stage=self.stage)
        if scope.lines:
            lines = _traces.with_current_span(scope.lines) + lines
        call = self._link.open(self._index, scope.state.number, scope.seconds_left(), lines, payload)
        scope.add(call)
        if scope.timing:
            scope.timing.count(self._label, 1)
        return call

    def _close(self, scope: Scope, call: Call) -> None:
        call.close()
        scope.calls.pop(call, None)
        if scope.timing:
            scope.timing.count(self._label, -1)

    async def _first_frame(self, scope: Scope, call: Call) -> Frame:
        """Returns the result, or the head of the response."""
        while (frame := await call.next_frame())[0] in (TIMING, PROGRESS):
            if frame[0] == PROGRESS:
                scope.record_progress()
            elif scope.timing:
                scope.timing.add(frame[3].decode("latin-1"))
        return frame

    async def _next_data(self, call: Call, is_first: bool) -> bytes | None:
        """Returns the next piece of a body, or `None` at its end. `is_first`: the call was not interrupted before."""
        frame = await call.next_frame()
        if frame[0] == INTERRUPTED and self._may_repeat:
            raise _error(frame, InterruptedCallError) if is_first else _error(frame, is_final=True)
        if frame[0] not in (DATA, END):
            raise _error(frame)
        return frame[3] if frame[0] == DATA else None

    def _result(self, frame: Frame) -> Any:
        _, code, _, payload = frame
        if code == errors.OK:
            return self._deserialize(payload)
        if code == errors.RESPONSE:
            return formats.to_response(*unpack(payload))
        raise _error(frame)

    def _body(self, scope: Scope, head: Frame) -> formats.Body:
        status, headers = head[2], parse_lines(head[3])
        if self._is_engine:
            if status == 500 and "mosec-crashed" in dict(headers):
                scope.record_shared_error("engine")
            return formats.engine_body(status, headers)
        if scope.timing:
            scope.timing.add(dict(headers).get("server-timing", ""))
        return formats.worker_body(status, headers, self._deserialize)

    def _deserialize(self, payload: bytes) -> Any:
        return self.caller.deserialize_ipc(memoryview(payload) if self.caller.zero_copy else bytearray(payload))

    def _check_result_size(self, size: int) -> None:
        if size > _MAX_MIB << 20:
            raise CallError(500, f"the result of a call exceeds {_MAX_MIB} MiB: read it in smaller parts with `stream`")


def _error(frame: Frame, kind: type[CallError] = CallError, is_final: bool = False) -> CallError:
    _, code, status, text = frame
    # With the first header, the gateway can convert the text for its client.
    headers = {"mosec-error": str(code)}
    if status == 503:
        headers |= {"x-should-retry": "false"} if is_final else {"retry-after": "1"}
    return kind(status, text.decode("utf-8", "replace"), headers)
