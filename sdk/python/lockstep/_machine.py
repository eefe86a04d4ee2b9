"""The handlers of a state machine."""

import inspect
from collections.abc import Callable
from dataclasses import dataclass

from ._context import Context
from ._encoding import Data, printable

Handler = Callable[[Context, bytes], Data]
"""Answers a request."""


class Rejection(Exception):
    """Rejects a request. The client gets the detail. Any other exception fails the call as a trap."""

    def __init__(self, detail: Data) -> None:
        super().__init__(detail)
        self.detail = printable(detail) if isinstance(detail, str) else bytes(detail)


def _no_request_handler(_context: Context, _request: bytes) -> Data:
    raise Rejection("the machine has no request handler")


def _no_query_handler(_context: Context, _request: bytes) -> Data:
    raise Rejection("the machine has no query handler")


def _no_timer_handler(_context: Context, _name: str) -> None:
    raise Rejection("the machine has no on_timer handler")


def _do_nothing(*_arguments: object) -> None:
    pass


def require_synchronous(handler: object) -> None:
    """Refuses a coroutine function, whose body would never run."""
    if inspect.iscoroutinefunction(handler):
        raise TypeError("a handler must not be async")


@dataclass(frozen=True, kw_only=True)
class Machine:
    """A set of handlers. An exception discards the writes, events and timers of the call."""

    apply: Handler = _no_request_handler
    """Executes a request that may change the state."""
    query: Handler = _no_query_handler
    """Answers a read-only request."""
    on_timer: Callable[[Context, str], None] = _no_timer_handler
    """Handles a timer. After an exception, the timer fires again five seconds later."""
    migrate: Callable[[Context], None] = _do_nothing
    """Runs whenever this code is activated, including on an empty service. After an exception, the previous code stays
    active."""

    def __post_init__(self) -> None:
        for handler in (self.apply, self.query, self.on_timer, self.migrate):
            require_synchronous(handler)
