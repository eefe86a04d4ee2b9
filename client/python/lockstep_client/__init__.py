"""Calls a Lockstep state machine over HTTP, with failover, exactly-once calls, live queries and event streams."""

from ._client import Client
from ._errors import LockstepError, MachineError, RefusedError, ReplyError, UnavailableError, UnknownOutcomeError
from ._events import Event, EventStream
from ._subscription import Subscription

__all__ = [
    "Client",
    "Event",
    "EventStream",
    "LockstepError",
    "MachineError",
    "RefusedError",
    "ReplyError",
    "Subscription",
    "UnavailableError",
    "UnknownOutcomeError",
]
