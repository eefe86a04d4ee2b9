"""What a machine learns about the outside: its callers, and the answers to its messages."""

import builtins
import codecs
from dataclasses import dataclass
from typing import Any, Literal, TypeVar, overload

from ._convert import ANSWERS, to_type
from ._encoding import from_json

T = TypeVar("T")

Role = Literal["anonymous", "read", "write", "admin", "system"]


@dataclass(frozen=True)
class Caller:
    """The verified sender of a request."""

    name: str = ""
    """The common name of the certificate, or the signing key in hexadecimal. It is empty if there is neither."""
    role: Role = "anonymous"
    """`system` is Lockstep itself, in every handler but `apply` and `query`."""


@dataclass(frozen=True)
class Answer:
    """The end of a message's delivery."""

    id: int
    """The result of `Context.send`."""
    destination: str
    tag: str
    status: int
    """The HTTP status, or 0 if the delivery was given up."""
    headers: list[tuple[str, str]]
    """The names are in lower case, and may repeat."""
    body: bytes
    failure: str
    """Says why the delivery was given up, or is empty. The destination may still have acted."""

    @property
    def ok(self) -> bool:
        """Is true for a status from 200 to 299."""
        return 200 <= self.status < 300

    @overload
    def json(self, *, type: builtins.type[T]) -> T: ...
    @overload
    def json(self, *, type: object = None) -> Any: ...
    def json(self, *, type: object = None) -> Any:
        """Decodes the body as `from_json` does, but ignores the fields that a dataclass or a `TypedDict` lacks."""
        decoded = from_json(self.body.removeprefix(codecs.BOM_UTF8))
        return decoded if type is None else to_type(decoded, type, converters=ANSWERS)
