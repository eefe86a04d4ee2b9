"""Compares a message authentication code with a signature from a request."""

import binascii
from typing import Literal

Hash = Literal["sha1", "sha256", "sha512"]

_FROM_URL_SAFE = bytes.maketrans(b"-_", b"+/")


def is_signature(code: bytes, signature: bytes) -> bool:
    """Returns whether a signature is the code, or its hex or base64 form. The time does not depend on the code."""
    try:
        given = _decode(signature, len(code))
    except binascii.Error:
        return False
    return len(given) == len(code) and sum(a ^ b for a, b in zip(code, given, strict=True)) == 0


def from_base64(text: bytes) -> bytes:
    """Decodes either alphabet, with or without padding. Raises `binascii.Error` for anything else."""
    digits = text.rstrip(b"=").translate(_FROM_URL_SAFE)
    padded = digits + b"=" * (-len(digits) % 4)
    # The decoder would skip other characters.
    if len(text) not in (len(digits), len(padded)) or not (b"A" + digits).translate(None, b"+/").isalnum():
        raise binascii.Error("invalid base64")
    return binascii.a2b_base64(padded)


def _decode(signature: bytes, size: int) -> bytes:
    """The length tells the three forms apart."""
    if len(signature) == size:
        return signature
    return binascii.a2b_hex(signature) if len(signature) == 2 * size else from_base64(signature)
