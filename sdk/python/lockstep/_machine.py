"""The handlers of a state machine."""

from collections.abc import Awaitable, Callable
from dataclasses import dataclass

from ._context import Context
from ._encoding import Data, printable

Handler = Callable[[Context, bytes], Data]
"""Answers a request."""

AsyncHandler = Callable[[Context, bytes], Data | Awaitable[Data]]
"""Answers a request, and may be a coroutine function."""


class Rejection(Exception):
    """Rejects a request. The client gets the detail. Any other exception fails the call as a trap."""

    def __init__(self, detail: Data) -> None:
        super().__init__(detail)
        self.detail = printable(str(detail)) if isinstance(detail, str | int) else bytes(detail)


def _no_request_handler(_context: Context, _request: bytes) -> Data:
    raise Rejection("the machine has no request handler")


def _no_query_handler(_context: Context, _request: bytes) -> Data:
    raise Rejection("the machine has no query handler")


def _no_timer_handler(_context: Context, _name: str) -> None:
    raise Rejection("the machine has no on_timer handler")


def _do_nothing(*_arguments: object) -> None:
    pass


@dataclass(frozen=True, kw_only=True)
class Machine:
    """A set of handlers, which may be `async`. An exception discards the writes, events and timers of the call."""

    apply: AsyncHandler = _no_request_handler
    """Executes a request that may change the state."""
    query: AsyncHandler = _no_query_handler
    """Answers a read-only request."""
    on_timer: Callable[[Context, str], Awaitable[None] | None] = _no_timer_handler
    """Handles a timer. After an exception, the timer fires again in five seconds or more."""
    migrate: Callable[[Context], Awaitable[None] | None] = _do_nothing
    """Runs whenever this code is activated, including on an empty service. After an exception, the previous code stays
    active."""
