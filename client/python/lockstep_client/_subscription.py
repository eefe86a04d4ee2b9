"""Live queries. Each result is a linearizable read, and a stream has one response at a time, so none goes back."""

from collections.abc import Iterator
from typing import Any

from ._endpoint import Failure, bytes_in
from ._errors import LockstepError, RefusedError, ReplyError, UnavailableError
from ._retry import Rotation
from ._stream import Stream, json_object


class Subscription(Stream[tuple[bytes, dict[str, Any]]], Iterator[Any]):
    """Yields the result of a query, and then each different one, through outages of any length.

    It may skip results, but never goes back in time. It raises the errors of `Client.query` when the query fails or the
    service refuses the token. Only `close` ends it, so `next` after an error waits for the following result.
    """

    def __init__(self, rotation: Rotation, request: bytes) -> None:
        self._body = request
        self._latest: bytes | None = None
        super().__init__(rotation)

    def __next__(self) -> Any:
        # After an error of the connection, even the same result is news.
        previous, self._latest = self._latest, None
        data, fields = self._next_message()
        # Each new response starts with the current result.
        while data == previous:
            data, fields = self._next_message()
        self._latest = data
        if "result" in fields:
            return fields["result"]
        raise error_of(Failure(0, fields["error"])) if "error" in fields else ReplyError(bytes_in(fields, "reply"))

    def _request(self) -> tuple[str, bytes]:
        return "/v1/subscribe", self._body

    def _parse(self, fields: dict[bytes, bytes]) -> tuple[bytes, dict[str, Any]] | None:
        data = fields.get(b"data")
        return (data, json_object(data)) if data and b"event" not in fields else None


def error_of(failure: Failure) -> LockstepError:
    # These codes do not come from the machine, and a query gets status 401, 403 or 503 for them.
    if failure.code in ("unauthenticated", "permission_denied", "not_authorized"):
        return RefusedError(failure.code, failure.message)
    return UnavailableError(str(failure)) if failure.code in ("busy", "no_code") else failure.to_machine_error()
