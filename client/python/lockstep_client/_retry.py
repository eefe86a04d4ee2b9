"""Decides where and for how long a request is retried (docs/reference/http-api.md#write-a-client)."""

import random
import threading
import time
from collections.abc import Callable
from typing import NamedTuple, TypeVar

from ._endpoint import Endpoint, Failure
from ._errors import MachineError, RefusedError, UnavailableError, UnknownOutcomeError

T = TypeVar("T")

# A call's last attempt expires TIMEOUT_MAX + ATTEMPT_LIFE after its first, well within the key's 2 minutes.
TIMEOUT_MAX = 60.0
ATTEMPT_LIFE = 30.0
# The time after which an endpoint counts as frozen. It doubles whenever an attempt exceeds it.
PATIENCE_MIN = 2.0
PAUSE_MIN = 0.01
PAUSE_MAX = 0.5


class Attempt(NamedTuple):
    endpoint: Endpoint
    patience: float
    deadline_ms: int


class Rotation:
    """The endpoints of a service, and the one at which new requests start."""

    def __init__(self, endpoints: list[Endpoint], timeout: float) -> None:
        if not endpoints:
            raise ValueError("at least one endpoint is required")
        if not 0 < timeout <= TIMEOUT_MAX:
            raise ValueError("the timeout must be positive and at most a minute")
        self.endpoints = endpoints
        self._current = endpoints[0]
        self._timeout = timeout

    def retry(
        self,
        attempt: Callable[[Attempt], T],
        key: str | None = None,
        stop: threading.Event | None = None,
        is_own_key: bool = False,
    ) -> T:
        """Makes attempts until one has a result. A request without a key changes nothing."""
        started, date = time.monotonic(), time.time()
        endpoint, patience, pause = self._current, PATIENCE_MIN, PAUSE_MIN
        is_uncertain = corrected = False
        untrusted, cause = 0, "no attempt was made"
        while untrusted < len(self.endpoints) and not (stop and stop.is_set()):
            # The monotonic clock stops while the computer sleeps, and the other one can go back.
            now = time.monotonic()
            remaining = self._timeout - max(now - started, time.time() - date)
            if remaining <= 0:
                break
            deadline = int(1000 * (endpoint.clock + now + ATTEMPT_LIFE))
            try:
                return attempt(Attempt(endpoint, min(patience, remaining), deadline))
            except Failure as error:
                failure = error
            if failure.is_recorded:
                raise MachineError(failure.code, failure.detail, failure.is_replayed, is_own_key=is_own_key)
            is_uncertain |= key is not None and failure.may_have_executed
            cause = f"{endpoint.url.netloc}: {failure}"
            if not failure.is_transient:
                if is_uncertain:
                    break
                raise RefusedError(failure.code, failure.message)
            if corrected := failure.server_time != 0 and not corrected:
                endpoint.clock = failure.server_time / 1000 - time.monotonic()
                continue
            untrusted = untrusted + 1 if failure.code == "certificate" else 0
            if time.monotonic() - now >= patience:
                patience *= 2
            endpoint = self.leave(endpoint)
            time.sleep(random.uniform(pause / 2, pause))
            pause = min(2 * pause, PAUSE_MAX)
        if key and is_uncertain:
            raise UnknownOutcomeError(key, cause)
        raise UnavailableError(cause, untrusted == len(self.endpoints))

    def leave(self, endpoint: Endpoint) -> Endpoint:
        """Returns the endpoint after a failed one. New requests move too, unless they already have."""
        following = self.endpoints[(self.endpoints.index(endpoint) + 1) % len(self.endpoints)]
        if self._current is endpoint:
            self._current = following
        return following
