"""The bearer token of a user, and its renewal."""

import base64
import json
import re
import threading
from collections.abc import Callable
from contextlib import suppress

Token = str | Callable[[bool], str | None]


class Authorization(str):
    """The value of the header. Its repr hides the token from error reports that list local variables."""

    def __repr__(self) -> str:
        return "<token>"


class Credentials:
    def __init__(self, token: Token | None) -> None:
        self._ask = token if callable(token) else None
        self._fixed = None if callable(token) else authorization_of(token)
        self._refused: Authorization | None = None
        self._renewed: Authorization | None = None
        self._renewals = 0
        self._lock = threading.Lock()

    def current(self) -> Authorization | None:
        """Returns the header for an attempt, or None for a guest."""
        if self._ask is None:
            return self._fixed
        renewals = self._renewals
        header = authorization_of(self._ask(False))
        if header is None or header != self._refused:
            return header
        # Requests share a renewal, because a provider may accept a refresh token only once.
        with self._lock:
            if renewals == self._renewals:
                self._renewed = authorization_of(self._ask(True))
                self._renewals += 1
            return self._renewed

    def refuse(self, header: Authorization | None) -> bool:
        """Notes that the service has refused a header, and returns whether the next one may differ."""
        self._refused = header
        return self._ask is not None


def user_of(header: Authorization | None) -> tuple[object, object] | None:
    """Returns the issuer and the subject that a JWT claims, or else None. Only the service checks them."""
    with suppress(LookupError, TypeError, ValueError):
        claims = json.loads(base64.urlsafe_b64decode((header or "").split(".")[1] + "=="))
        subject = claims["sub"]
        return claims.get("iss"), subject
    return None


def authorization_of(token: object) -> Authorization | None:
    if token is None or token == "":
        return None
    if isinstance(token, str) and re.fullmatch("[!-~]+", token.strip()):
        return Authorization(f"Bearer {token.strip()}")
    # The error of http.client would quote the token, and so would a report of this frame.
    del token
    raise ValueError("a token must be a string of visible ASCII characters")
