"""What a machine learns about the outside: its callers, and the answers to its messages."""

import builtins
import codecs
from dataclasses import dataclass, field
from typing import Any, Literal, TypeVar, overload

from ._convert import ANSWERS, to_type
from ._encoding import from_json

T = TypeVar("T")

Role = Literal["anonymous", "read", "write", "admin", "system", "user", "guest"]


@dataclass(frozen=True)
class Caller:
    """The verified sender of a request."""

    name: str = ""
    """The common name of the certificate, the signing key in hexadecimal, or the id of a user. It may be empty."""
    role: Role = "anonymous"
    """`system` is Lockstep itself, in every handler but `apply` and `query`. A `guest` is on the web port."""


@dataclass(frozen=True)
class User:
    """A caller with a valid bearer token."""

    id: str
    """Is `ISSUER#SUBJECT`. Use it in keys, because a subject is unique only within its issuer."""
    issuer: str
    subject: str
    claims: dict[str, Any] = field(hash=False)
    """The claims of the token that the service's configuration selects."""


@dataclass(frozen=True)
class Answer:
    """The end of a message's delivery.

    After a failure, the headers and the body are those of the response with which it ended, if any.
    """

    id: int
    """The result of `Context.send`."""
    destination: str
    tag: str
    status: int
    """The HTTP status, or 0 after a failure."""
    headers: list[tuple[str, str]]
    """The names are in lower case, and may repeat."""
    body: bytes
    failure: str
    """Says why the delivery has failed, or is empty."""
    # Code that builds an answer from the fields above, to pass it or to compare with it, need not know these.
    uncertain: bool = field(default=False, kw_only=True, compare=False)
    """Is true if the destination may have acted, although the answer is a failure or a redirect."""
    attempts: int = field(default=0, kw_only=True, compare=False)
    last_status: int = field(default=0, kw_only=True, compare=False)
    """The status of the response with which the delivery ended, also after a failure. It is 0 if there is none."""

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
