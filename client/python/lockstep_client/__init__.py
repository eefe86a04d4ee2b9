"""Calls a Lockstep state machine over HTTP, with failover, exactly-once calls, and event streams that resume."""

from ._client import Client
from ._errors import LockstepError, MachineError, RefusedError, ReplyError, UnavailableError, UnknownOutcomeError
from ._events import Event, EventStream

__all__ = [
    "Client",
    "Event",
    "EventStream",
    "LockstepError",
    "MachineError",
    "RefusedError",
    "ReplyError",
    "UnavailableError",
    "UnknownOutcomeError",
]
