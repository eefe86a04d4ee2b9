"""Conversions between bytes, text and JSON."""

import dataclasses
import json
from typing import Any, NoReturn

Data = bytes | bytearray | str
"""Bytes, or text that stands for its UTF-8 encoding."""


def to_bytes(data: Data) -> bytes:
    """Encodes text as UTF-8, and returns bytes as they are."""
    if isinstance(data, str):
        return data.encode()
    if isinstance(data, bytes | bytearray):
        return bytes(data)
    raise TypeError(f"expected bytes or str, but got {type(data).__name__}")


def printable(text: str) -> bytes:
    """Encodes text as UTF-8, with escapes for unpaired surrogates."""
    return text.encode(errors="backslashreplace")


def from_json(data: Data) -> Any:
    """Decodes JSON, or raises `ValueError`."""
    return _DECODER.decode(data if isinstance(data, str) else data.decode())


def to_json(value: object) -> bytes:
    """Encodes a value as JSON. A dataclass becomes an object."""
    return printable(_ENCODER.encode(value))


def _refuse(constant: str) -> NoReturn:
    raise ValueError(f"{constant} is not valid JSON")


def _fields(value: object) -> dict[str, object]:
    if not dataclasses.is_dataclass(value):
        raise TypeError(f"{type(value).__name__} has no JSON form")
    return {field.name: getattr(value, field.name) for field in dataclasses.fields(value)}


_DECODER = json.JSONDecoder(parse_constant=_refuse)
_ENCODER = json.JSONEncoder(ensure_ascii=False, allow_nan=False, separators=(",", ":"), default=_fields)
