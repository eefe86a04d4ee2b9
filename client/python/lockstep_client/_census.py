"""Asks the endpoints for their service, because the first one may belong to another."""

import threading
import time
from collections import Counter
from contextlib import closing, suppress

from ._endpoint import SERVICE, Endpoint, Failure

# Once half of the endpoints have answered or failed, a census waits this long for those that could change its result.
CENSUS_WAIT = 0.25


class Census:
    """One round of questions, which lasts at most `patience`. It ignores the service that the client has left."""

    def __init__(self, endpoints: list[Endpoint], patience: float, former: str | None) -> None:
        self._changed = threading.Condition()
        self._votes: Counter[str] = Counter()
        self._count = self._open = len(endpoints)
        self._end, self._former = time.monotonic() + patience, former
        for endpoint in endpoints:
            threading.Thread(target=self._ask, args=[endpoint, patience], daemon=True).start()

    def winners(self, timeout: float) -> list[str] | None:
        """Returns the services that most endpoints name, or None if the census takes longer than the timeout."""
        end = time.monotonic() + timeout
        with self._changed:
            while self._open and self._lead() <= self._open and (now := time.monotonic()) < self._end:
                if now >= end:
                    return None
                self._changed.wait(min(end, self._end) - now)
            return [service for service, count in self._votes.items() if count == max(self._votes.values())]

    def _lead(self) -> int:
        first, second, *_ = *sorted(self._votes.values(), reverse=True), 0, 0
        return first - second

    def _ask(self, endpoint: Endpoint, patience: float) -> None:
        service = None
        with (
            suppress(Failure),
            endpoint.connection(patience) as connection,
            closing(connection),
            connection.request("OPTIONS", "/v1/query", {}) as response,
        ):
            service = response.getheader(SERVICE)
        with self._changed:
            if service and service != self._former:
                self._votes[service] += 1
            self._open -= 1
            if 2 * self._open <= self._count:
                self._end = min(self._end, time.monotonic() + CENSUS_WAIT)
            self._changed.notify_all()
