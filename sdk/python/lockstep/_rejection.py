"""The exception with which a machine refuses a request."""


def printable(text: str) -> bytes:
    """Encodes text as UTF-8, with escapes for unpaired surrogates."""
    return text.encode(errors="backslashreplace")


class Rejection(Exception):
    """Rejects a request. The client gets the detail. Any other exception fails the call as a trap."""

    def __init__(self, detail: bytes | bytearray | str) -> None:
        super().__init__(detail)
        self.detail = printable(str(detail)) if isinstance(detail, str | int) else bytes(detail)
