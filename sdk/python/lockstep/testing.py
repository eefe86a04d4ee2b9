"""Runs a machine against an in-memory store, for unit tests.

A `Service` rolls back failed calls and enforces the same size limits as Lockstep. It does not limit steps or memory.
During a call, `time` and `datetime` follow its clock.
"""

import gc
import math
import re
from collections.abc import Callable
from typing import Any, NamedTuple

from . import _stdlib, _work
from ._context import Context
from ._encoding import Data, from_json, to_bytes, to_message
from ._machine import AsyncHandler, Machine, Rejection

__all__ = ["Event", "Failure", "Service"]

_START_MS = 1_893_456_000_000  # The start of the year 2030.
_TIMER_RETRY_MS = 5_000
_DELAY_MIN_MS = 0.001  # A timer without a delay is due as soon as any time has passed.
_TIMERS_MAX = 1 << 18
_TIMER_NAME_BYTES_MAX = 1 << 10
_KEY_BYTES_MAX = 4 << 10
_VALUE_BYTES_MAX = 1028 << 10
_REPLY_BYTES_MAX = 1056 << 10
_PAYLOAD_BYTES_MAX = 256 << 10
_SCAN_BYTES_MAX = 1 << 20
_WRITE_BYTES_MAX = 4 << 20
_MIGRATION_BYTES_MAX = 64 << 20
_CHANGE_OVERHEAD = 64

_stdlib.install_clock_in_tests()
_work.install()


class Failure(Exception):
    """The error of a call that changed nothing."""

    def __init__(self, code: str, detail: str = "") -> None:
        super().__init__(f"{code}: {detail}")
        self.code = code
        """The name that clients see, such as `rejected`, `trapped` or `read_only`."""
        self.detail = detail
        """The machine's rejection or exception."""


class Event(NamedTuple):
    """Something that a machine emitted."""

    topic: str
    payload: bytes


class Service:
    """A machine with its state and a simulated clock. Its methods raise `Failure`."""

    def __init__(self, machine: Machine) -> None:
        """Starts an empty service and runs the machine's migration."""
        self.store: dict[bytes, bytes] = {}
        """The machine's keys and values."""
        self.events: list[Event] = []
        """The events of all successful calls."""
        self.logs: list[str] = []
        """The lines that `Context.log` wrote."""
        self._deadlines: dict[bytes, float] = {}
        self._sequence = self._clock = self._elapsed_ns = self._version = 0
        self.upgrade(machine)

    def call(self, request: object) -> Any:
        """Executes a JSON request, and returns the decoded reply."""
        return from_json(self.call_bytes(to_message(request, "request")))

    def call_bytes(self, request: Data) -> bytes:
        """Executes a request."""
        self._sequence += 1
        return self._request(self._machine.apply, request, _WRITE_BYTES_MAX)

    def query(self, request: object) -> Any:
        """Answers a read-only JSON request, and returns the decoded reply."""
        return from_json(self.query_bytes(to_message(request, "request")))

    def query_bytes(self, request: Data) -> bytes:
        """Answers a read-only request."""
        return self._request(self._machine.query, request, 0)

    def upgrade(self, machine: Machine) -> None:
        """Activates other code. If its migration fails, the previous code stays active."""
        self._sequence += 1
        self._run(_MIGRATION_BYTES_MAX, self._version + 1, machine.migrate)
        self._machine = machine
        self._version += 1

    def advance(self, milliseconds: float) -> None:
        """Lets time pass and fires the timers that become due. Afterwards, it raises their handlers' first failure."""
        if not 0 <= milliseconds < math.inf:
            raise ValueError(f"cannot advance by {milliseconds} ms")
        self._elapsed_ns += round(milliseconds * 1_000_000)
        end = self._elapsed_ns // 1_000_000
        failures = []
        while due := [(deadline, name) for name, deadline in self._deadlines.items() if deadline <= end]:
            deadline, name = min(due)
            self._clock = math.ceil(deadline)
            try:
                self._fire(name)
            except Failure as failure:
                self._deadlines[name] = self._clock + _TIMER_RETRY_MS
                failures.append(failure)
        self._clock = end
        if failures:
            raise failures[0]

    def _fire(self, name: bytes) -> None:
        self._sequence += 1
        del self._deadlines[name]
        self._run(_WRITE_BYTES_MAX, self._version, lambda context: self._machine.on_timer(context, name.decode()))

    def _request(self, handler: AsyncHandler, request: Data, bytes_max: int) -> bytes:
        return self._run(bytes_max, self._version, lambda context: handler(context, to_bytes(request)), replies=True)

    def _run(self, bytes_max: int, version: int, handler: Callable[[Context], object], replies: bool = False) -> bytes:
        """Commits the effects of a call only if it succeeds."""
        transaction = _Transaction(self, bytes_max)
        context = Context(transaction, self._sequence, _START_MS + self._clock, self._sequence, version)
        try:
            result = _work.complete(context, handler)
            reply = to_bytes(result) if replies else b""
            transaction.require(len(reply) <= _REPLY_BYTES_MAX, "reply_too_large")
            transaction.require(len(transaction.deadlines) <= _TIMERS_MAX, "too_many_timers")
        except KeyboardInterrupt:
            raise
        except BaseException as error:
            if transaction.exceeded:
                raise Failure(transaction.exceeded) from error
            if isinstance(error, Rejection):
                raise Failure("rejected", error.detail.decode(errors="replace")) from error
            raise Failure("trapped", f"{type(error).__name__}: {error}") from error
        finally:
            gc.unfreeze()
        self.store, self._deadlines = transaction.store, transaction.deadlines
        self.events += transaction.events
        return reply


class _LimitExceeded(BaseException):
    """Passes a machine's `except Exception`, because the real host does not return either."""


class _Transaction:
    """The host of one call. It works on a copy of the state. `bytes_max` is 0 in a query."""

    def __init__(self, service: Service, bytes_max: int) -> None:
        self.store = dict(service.store)
        self.deadlines = dict(service._deadlines)
        self.events: list[Event] = []
        self.exceeded = ""
        """The code of an exceeded limit. It fails the call even if a task swallows the exception."""
        self._service = service
        self._bytes = 0
        self._bytes_max = bytes_max

    def get(self, key: bytes) -> bytes | None:
        return self.store.get(key)

    def put(self, key: bytes, value: bytes) -> None:
        self._change(len(key) + len(value))
        self.require(len(key) <= _KEY_BYTES_MAX, "key_too_large")
        self.require(len(value) <= _VALUE_BYTES_MAX, "value_too_large")
        self.store[key] = value

    def delete(self, key: bytes) -> None:
        self._change(len(key))
        self.store.pop(key, None)

    def scan(self, start: bytes, end: bytes | None, limit: int) -> list[tuple[bytes, bytes]]:
        page, size = [], 0
        for key in sorted(key for key in self.store if key >= start and (end is None or key < end))[:limit]:
            page.append((key, self.store[key]))
            size += len(key) + len(self.store[key])
            if size > _SCAN_BYTES_MAX:
                break
        return page

    def emit(self, topic: str, payload: bytes) -> None:
        self._change(len(topic) + len(payload))
        self.require(re.fullmatch("[!-~]{1,128}", topic) and len(payload) <= _PAYLOAD_BYTES_MAX, "invalid_event")
        self.events.append(Event(topic, payload))

    def set_timer(self, name: bytes, delay_ms: int) -> None:
        self.cancel_timer(name)
        self.deadlines[name] = self._service._clock + max(delay_ms, _DELAY_MIN_MS)

    def cancel_timer(self, name: bytes) -> None:
        self._change(len(name))
        self.require(len(name) <= _TIMER_NAME_BYTES_MAX, "key_too_large")
        self.deadlines.pop(name, None)

    def log(self, text: bytes) -> None:
        self._service.logs.append(text.decode())

    def require(self, condition: object, code: str) -> None:
        if self.exceeded or not condition:
            self.exceeded = self.exceeded or code
            raise _LimitExceeded(self.exceeded)

    def _change(self, size: int) -> None:
        self.require(self._bytes_max > 0, "read_only")
        self._bytes += _CHANGE_OVERHEAD + size
        self.require(self._bytes <= self._bytes_max, "writes_too_large")
