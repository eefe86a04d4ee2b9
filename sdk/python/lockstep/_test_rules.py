"""Lockstep's rules for messages and answers, with its texts, for `lockstep.testing`."""

import re
from collections.abc import Iterator
from urllib.parse import unquote

from . import _test_limits as limits


def request_problems(method: str, path: str, headers: list[tuple[str, str]], body: bytes) -> Iterator[str]:
    """Yields the problems of a message. Lockstep reports the first."""
    if method not in limits.METHODS:
        yield "the method must be GET, HEAD, POST, PUT, PATCH or DELETE"
    yield from _path_problems(path)
    if not _fit(headers):
        yield "a message may have 64 headers of 16 KiB in total"
    for name, value in headers:
        if not re.fullmatch(r"[\w!#$%&'*+.^`|~-]+", name, re.ASCII):
            yield "a header has an invalid name"
        if name.lower() in limits.RESERVED_HEADERS or name.lower().startswith(tuple(limits.RESERVED_PREFIXES)):
            yield "a header is reserved, such as Host, Content-Length or Idempotency-Key"
        if re.search(r"[\0-\x08\n-\x1f\x7f]", value):
            yield "a header's value has a line break or another control character"
    if len(body) > limits.BODY_BYTES_MAX:
        yield "the body is larger than 256 KiB"


def check_response(status: int, headers: list[tuple[str, str]], body: bytes) -> None:
    """Raises `ValueError` for a response that could never reach a machine."""
    if not limits.STATUS_MIN <= status <= limits.STATUS_MAX:
        raise ValueError("the status must be from 100 to 999")
    if not _fit(headers):
        raise ValueError("an answer may have 64 headers of 16 KiB in total")
    if len(body) > limits.BODY_BYTES_MAX:
        raise ValueError("the answer is larger than 256 KiB")


def header_bytes(headers: list[tuple[str, str]]) -> int:
    """Returns the total size of the names and values."""
    return sum(len((name + value).encode()) for name, value in headers)


def shown(name: str) -> str:
    """Returns the start of an unknown name, as a failure shows it."""
    return name.encode()[: limits.NAME_BYTES_MAX + 1].decode(errors="ignore")


def _fit(headers: list[tuple[str, str]]) -> bool:
    return len(headers) <= limits.HEADERS_MAX and header_bytes(headers) <= limits.HEADER_BYTES_MAX


def _path_problems(target: str) -> Iterator[str]:
    if len(target.encode()) > limits.PATH_BYTES_MAX:
        yield "the path is longer than 4 KiB"
    if target[:1] not in ("", "/", "?") or target.startswith("//"):
        yield "the path must be empty, or start with one / or with ?"
    if re.search(r"[^!-~]|[#\\]", target):
        yield "the path has a character that must be percent-encoded"
    path = target.partition("?")[0]
    while (decoded := unquote(path, "latin-1")) != path:
        path = decoded
    if {".", ".."} & set(re.split(r"[/\\;?#\0]", path)):
        yield "the path must not have the segment . or .."
