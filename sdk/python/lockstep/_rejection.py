"""The exception with which a machine refuses a request."""

from typing import Any, overload


def printable(text: str) -> bytes:
    """Encodes text as UTF-8, with escapes for unpaired surrogates."""
    return text.encode(errors="backslashreplace")


class Rejection(Exception):
    """Rejects a request. The client gets the detail. Any other exception fails the call as a trap.

    With a status from 400 to 499, an HTTP client gets that status, and the JSON form of the detail as the body.
    """

    @overload
    def __init__(self, detail: bytes | bytearray | str) -> None: ...
    @overload
    def __init__(self, detail: object, *, status: int) -> None: ...
    def __init__(self, detail: Any, *, status: int | None = None) -> None:
        if status is not None:
            # That module depends on this one.
            from ._encoding import to_message

            if not isinstance(status, int) or not 400 <= status <= 499:
                raise ValueError(f"the status of a rejection must be from 400 to 499, but is {status!r}")
            detail = f'{{"lockstep.status":{status:d},"body":{to_message(detail, "body").decode()}}}'
        super().__init__(detail)
        self.detail = printable(str(detail)) if isinstance(detail, str | int) else bytes(detail)
