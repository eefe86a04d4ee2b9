"""Converts the records of a table between their declared types and JSON's own.

The host checks each record, so these functions touch only the parts in which Python differs from JSON. For

    class Order(TypedDict):
        id: int
        lines: list[str]
        total: Decimal

they convert `total`, and without that field there is no function at all. The host cannot see that a key was an integer,
or that an array within `Any` was a tuple. The encoders therefore also visit maps and values of any type.
"""

import dataclasses
import enum
import types
import typing
from collections.abc import Callable, Iterator, Mapping
from typing import Any

from ._annotations import BoundedInteger, LimitedText, aliased, fields, is_alias, is_record, split
from ._convert import VALUES, Convert, Mismatch, part
from ._encoding import RECORD, all_fields, encode_as, from_stored
from ._scalars import scalar, to_text

_JSON_SCALARS = frozenset({str, int, float, bool, types.NoneType})
_PLAIN_KINDS = (*_JSON_SCALARS, LimitedText, BoundedInteger, list, typing.Union)
_TEXT = frozenset({str})


class _Direction:
    """Makes the functions for one direction. Those for lists, optional values and `TypedDict`s are alike in both."""

    def __init__(self) -> None:
        self._known: dict[object, Convert] = {}

    def of(self, annotation: object) -> Convert | None:
        """Returns the function for a type, or `None` if its values stay as they are."""
        if all(self._is_plain(*reached) for reached in _reachable(annotation, set())):
            return None
        return self._function(annotation)

    def of_fields(self, record: object) -> dict[str, Convert]:
        """Returns the function of each field that has one."""
        members = fields(*split(record))
        return {name: convert for name, field in members.items() if (convert := self.of(field.annotation))}

    def _function(self, annotation: object) -> Convert:
        kind, arguments = split(annotation)
        if kind is list:
            return _each_item(self._function(arguments[0]))
        if kind is typing.Union and len(arguments) == 2 and types.NoneType in arguments:
            [member] = [argument for argument in arguments if argument is not types.NoneType]
            return _unless_none(self._function(member))
        if is_alias(kind):
            return self._remember(annotation, lambda: self._function(aliased(kind, arguments)))
        if dataclasses.is_dataclass(kind):
            return self._remember(annotation, lambda: self._dataclass(annotation))
        if is_record(kind):
            return self._remember(annotation, lambda: some_fields(self.of_fields(annotation)))
        return self._other(annotation)

    def _remember(self, annotation: object, make: Callable[[], Convert]) -> Convert:
        """A type may refer to itself."""
        if annotation not in self._known:
            self._known[annotation] = lambda value: self._known[annotation](value)
            self._known[annotation] = make()
        return self._known[annotation]

    def _is_plain(self, kind: Any, arguments: tuple[Any, ...]) -> bool:
        if kind is typing.Literal:
            return not any(isinstance(choice, enum.Enum) for choice in arguments)
        return kind in _PLAIN_KINDS or is_alias(kind) or (is_record(kind) and not dataclasses.is_dataclass(kind))

    def _dataclass(self, annotation: object) -> Convert:
        raise NotImplementedError

    def _other(self, annotation: object) -> Convert:
        raise NotImplementedError


class Decoders(_Direction):
    """Makes values from the decoded JSON that the host has checked."""

    def _is_plain(self, kind: Any, arguments: tuple[Any, ...]) -> bool:
        if kind is dict:
            return split(arguments[0])[0] in (str, Any)
        return kind is Any or super()._is_plain(kind, arguments)

    def _dataclass(self, annotation: object) -> Convert:
        kind, arguments = split(annotation)
        if not all(field.is_argument for field in fields(kind, arguments).values()):
            return VALUES.of(annotation)
        converters = self.of_fields(annotation)
        if not converters:
            return lambda value: kind(**value)
        convert = some_fields(converters)
        return lambda value: kind(**convert(value))

    def _other(self, annotation: object) -> Convert:
        return VALUES.of(annotation)


class Encoders(_Direction):
    """Makes JSON's own types from values. A function raises `Mismatch` for a value that would not come back equal."""

    def _dataclass(self, annotation: object) -> Convert:
        kind, _ = split(annotation)
        # A validator may refuse an instance that has changed since it was made, and would then fail each read.
        if hasattr(kind, "__post_init__"):
            return _round_trip(annotation)
        convert = some_fields(self.of_fields(annotation))
        return lambda value: convert(all_fields(_expect(value, kind), kind.__name__))

    def _other(self, annotation: object) -> Convert:
        kind, arguments = split(annotation)
        if scalar(kind):
            return lambda value: _text_of(value, kind)
        general = _round_trip(annotation)
        if isinstance(kind, enum.EnumMeta):
            return lambda value: value.value if type(value) is kind else general(value)
        if kind is Any:
            return lambda value: value if _is_json(value) else general(value)
        if kind is dict and split(arguments[0])[0] is str:
            return _each_value(self.of(arguments[1]), general)
        return general


def some_fields(converters: Mapping[str, Convert]) -> Convert:
    """Returns a function that copies a `dict`, and converts those of these fields that it has."""

    def convert(value: object) -> object:
        if not isinstance(value, dict):
            raise Mismatch("must be of type dict")
        copy = dict(value)
        for name, convert_field in converters.items():
            if name in copy:
                copy[name] = part(name, convert_field, copy[name])
        return copy

    return convert


def _each_item(convert_item: Convert) -> Convert:
    def convert(value: object) -> object:
        if not isinstance(value, (list, tuple)):
            raise Mismatch("must be of type list")
        return [part(index, convert_item, item) for index, item in enumerate(value)]

    return convert


def _each_value(convert_value: Convert | None, general: Convert) -> Convert:
    def convert(value: object) -> object:
        if type(value) is not dict or not _TEXT.issuperset(map(type, value)):
            return general(value)
        if convert_value is None:
            return value
        return {key: part(key, convert_value, item) for key, item in value.items()}

    return convert


def _unless_none(convert: Convert) -> Convert:
    return lambda value: None if value is None else convert(value)


def _round_trip(annotation: object) -> Convert:
    """Returns an encoder for any type, which proves its result by decoding it."""

    def encode(value: object) -> object:
        try:
            return from_stored(encode_as(annotation, value, RECORD))
        except (TypeError, ValueError) as error:
            if not str(error).startswith(RECORD):
                raise
            # The path in the text starts at this value, and the containers add the way to it.
            path, _, problem = str(error).removeprefix(RECORD).partition(" ")
            mismatch = Mismatch(problem)
            mismatch.path = path
            raise mismatch from None

    return encode


def _expect(value: object, kind: type) -> Any:
    if type(value) is not kind:
        raise Mismatch(f"must be of type {kind.__name__}")
    return value


def _text_of(value: object, kind: type) -> object:
    # `put_json` stores an enum as its value, which may fit.
    if isinstance(value, enum.Enum):
        value = value.value
    # An integer is an exact decimal, and the sum of no decimals is 0.
    if type(value) is int and kind.__name__ == "Decimal":
        return str(value)
    _expect(value, kind)
    try:
        return to_text(value, needs_offset=True)
    except ValueError as error:
        raise Mismatch(str(error)) from None


def _is_json(value: object) -> bool:
    if type(value) is list:
        return all(map(_is_json, value))
    if type(value) is dict:
        return _TEXT.issuperset(map(type, value)) and all(map(_is_json, value.values()))
    return type(value) in _JSON_SCALARS


def _reachable(annotation: object, visited: set[object]) -> Iterator[tuple[Any, tuple[Any, ...]]]:
    """Yields the kind and the arguments of a type, and of the types within it."""
    if annotation in visited:
        return
    visited.add(annotation)
    kind, arguments = split(annotation)
    yield kind, arguments

    inner: list[object] = []
    if is_alias(kind):
        inner = [aliased(kind, arguments)]
    elif is_record(kind):
        inner = [field.annotation for field in fields(kind, arguments).values()]
    elif kind in (list, dict, typing.Union):
        inner = list(arguments)
    for member in inner:
        yield from _reachable(member, visited)
