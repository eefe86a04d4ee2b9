"""Conversions between bytes, text and JSON."""

import dataclasses
import json
import math
import re
from collections.abc import Iterable
from functools import cached_property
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
    text = data if isinstance(data, str) else data.decode()
    try:
        return _FINITE_DECODER.decode(text)
    except OverflowError:
        # The check raises the error, with the path of the number.
        _check(_DECODER.decode(text), "value", True, [])
        raise ValueError("a number is too large") from None


def from_stored(data: bytes) -> Any:
    """Decodes a stored value. Unlike a request, it cannot be sent back for having too large a number."""
    return _DECODER.decode(data.decode())


def to_json(value: object) -> bytes:
    """Encodes a value as JSON. A dataclass becomes an object with its fields.

    Raises `TypeError` or `ValueError` with the path of any other part that would not decode to an equal value.
    """
    return _encode(value, "value", True)


def to_message(value: object, name: str) -> bytes:
    """Encodes a reply or an event. The machine does not read it again, so it may have tuples, and numbers as keys."""
    return _encode(value, name, False)


def _encode(value: object, name: str, is_exact: bool) -> bytes:
    # The encoder finds most problems in far fewer steps than `_check`, but cannot say where they are.
    try:
        data = _ENCODER.encode(value).encode()
        if type(value) in _SCALARS or _are_plain((value,), is_exact):
            return data
    except (TypeError, ValueError):
        pass
    _check(value, name, is_exact, [])
    return printable(_ENCODER.encode(value))


def _are_plain(items: Iterable[Any], is_exact: bool) -> bool:
    """Returns whether the encoder keeps the containers among these values."""
    for item in items:
        if type(item) in _SCALARS:
            continue
        parts: Iterable[object]
        if isinstance(item, dict):
            kinds = set(map(type, item))
            if not kinds <= _TEXT and (is_exact or len(kinds) > 1):
                return False
            parts = item.values()
        elif isinstance(item, (list, tuple)):
            if is_exact and isinstance(item, tuple):
                return False
            parts = item
        elif isinstance(item, (str, int, float)):
            continue
        else:
            fields = _fields(item)
            if is_exact and _lost_attributes(item, fields):
                return False
            parts = fields.values()
        if not _SCALARS.issuperset(map(type, parts)) and not _are_plain(parts, is_exact):
            return False
    return True


def _check(value: object, path: str, is_exact: bool, ancestors: list[int]) -> None:
    """Raises an error for the first part that JSON cannot keep."""
    if id(value) in ancestors:
        raise ValueError(f"{path} is a circular reference, which JSON cannot keep")
    if isinstance(value, str):
        if _SURROGATE_PAIR.search(value):
            raise ValueError(f"{path} has two surrogates that JSON would join")
    elif isinstance(value, float):
        if not math.isfinite(value):
            raise ValueError(f"{path} is {value}, which JSON cannot keep")
    elif isinstance(value, int):
        try:
            int.__repr__(value)
        except ValueError:
            raise ValueError(f"{path} has more digits than Python converts") from None
    elif value is not None:
        for part_path, part in _parts(value, path, is_exact):
            _check(part, part_path, is_exact, [*ancestors, id(value)])


def _parts(value: object, path: str, is_exact: bool) -> Iterable[tuple[str, object]]:
    if isinstance(value, list) or (isinstance(value, tuple) and not is_exact):
        return [(f"{path}[{index}]", item) for index, item in enumerate(value)]
    if not isinstance(value, dict):
        if not dataclasses.is_dataclass(type(value)):
            remedy = "a list" if isinstance(value, tuple | set | frozenset) else "a string, a number or a dict"
            raise TypeError(
                f"{path} has the type {type(value).__name__}, which JSON cannot keep; convert it to {remedy}"
            )
        fields = _fields(value)
        if is_exact and (lost := _lost_attributes(value, fields)):
            raise TypeError(f"{path}.{min(lost)} is not a field of {type(value).__name__}, so JSON cannot keep it")
        value = fields
    parts: dict[str, tuple[str, object]] = {}
    for key, item in value.items():
        if not isinstance(key, str) and (is_exact or not isinstance(key, int | float | None)):
            raise TypeError(f"{path} has the key {key!r}, which JSON cannot keep; convert it to a string")
        _check(key, f"a key of {path}", is_exact, [])
        name = key if isinstance(key, str) else _ENCODER.encode(key)
        if name in parts:
            raise ValueError(f"{path} has two keys that become {name!r} in JSON")
        parts[name] = (f"{path}.{name}" if name.isidentifier() else f"{path}[{key!r}]", item)
    return parts.values()


def _finite(text: str) -> float:
    if math.isinf(number := float(text)):
        raise OverflowError
    return number


def _refuse(constant: str) -> NoReturn:
    raise ValueError(f"{constant} is not valid JSON")


def _fields(value: object) -> dict[str, object]:
    if not dataclasses.is_dataclass(value) or isinstance(value, type):
        raise TypeError(f"{type(value).__name__} has no JSON form")
    return {field.name: getattr(value, field.name) for field in dataclasses.fields(value)}


def _lost_attributes(value: object, fields: dict[str, object]) -> list[str]:
    """Returns the attributes of a dataclass that are no fields, unless the class can derive them again."""
    others = getattr(value, "__dict__", fields).keys() - fields.keys()
    if not others or hasattr(value, "__post_init__"):
        return []
    # `Box[int](1)` has this attribute.
    others.discard("__orig_class__")
    return [name for name in others if not isinstance(getattr(type(value), name, None), cached_property)]


_SCALARS = frozenset({str, int, float, bool, type(None)})
_TEXT = frozenset({str})
_SURROGATE_PAIR = re.compile(r"[\ud800-\udbff][\udc00-\udfff]")
_FINITE_DECODER = json.JSONDecoder(parse_constant=_refuse, parse_float=_finite)
_DECODER = json.JSONDecoder(parse_constant=_refuse)
_ENCODER = json.JSONEncoder(ensure_ascii=False, allow_nan=False, separators=(",", ":"), default=_fields)
