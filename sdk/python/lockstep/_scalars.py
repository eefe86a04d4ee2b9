"""The classes of the standard library whose JSON form is a string.

They are known by name, so that a machine that does not use `decimal` or `uuid` does not pay for loading them.
"""

import re
from collections.abc import Callable
from typing import Any, NamedTuple


class Scalar(NamedTuple):
    """The text of one class. The pattern makes all versions of Python accept the same texts."""

    keywords: dict[str, str]
    example: str
    pattern: re.Pattern[str]
    parse: Callable[[Any, str], object]

    def is_published(self, text: str) -> bool:
        """Returns whether a text has the form that the schema promises."""
        return bool(self.pattern.fullmatch(text)) and not lacks_offset(self, text)


def of_keywords(schema: dict[str, Any]) -> Scalar | None:
    """Returns the text form whose keywords a schema has."""
    return next((form for form in _SCALARS.values() if form.keywords.items() <= schema.items()), None)


def scalar(kind: object) -> Scalar | None:
    """Returns the text form of exactly this class."""
    return _SCALARS.get((kind.__module__, kind.__name__)) if isinstance(kind, type) else None


def lacks_offset(form: Scalar, text: str) -> bool:
    """Returns whether this is a `datetime` without the offset in minutes that the format `date-time` requires.

    Routes refuse such a value, because any offset that they added would be a guess. No release had `datetime` in them.
    """
    return form.keywords.get("format") == "date-time" and not _OFFSET.search(text)


def to_text(value: Any, needs_offset: bool) -> str | None:
    """Returns the text of a value, if its class has one. Raises `ValueError` for a value such as NaN."""
    if (form := scalar(type(value))) is None:
        return None
    text = value.isoformat() if form.parse is _from_iso else str(value)
    if not form.pattern.fullmatch(text):
        raise ValueError(f"is {text}, which JSON cannot keep")
    if needs_offset and lacks_offset(form, text):
        raise ValueError(f"is {text}, but needs an offset in whole minutes; give it a tzinfo such as timezone.utc")
    return text


def _construct(kind: Any, text: str) -> object:
    return kind(text)


def _from_iso(kind: Any, text: str) -> object:
    return kind.fromisoformat(text.upper())


_DATE = r"\d{4}-\d\d-\d\d"
_CLOCK = r"([01]\d|2[0-3]):[0-5]\d"
_TIME = rf"{_CLOCK}(:\d\d(\.\d+)?)?(Z|[+-]{_CLOCK}(:[0-5]\d)?)?"
_OFFSET = re.compile(r"([Zz]|[+-]\d\d:\d\d)$")
_UUID = r"[\da-f]{8}(-[\da-f]{4}){3}-[\da-f]{12}"
_SCALARS = {
    (module, name): Scalar(keywords, example, re.compile(pattern, re.ASCII | re.IGNORECASE), parse)
    for module, name, keywords, example, pattern, parse in [
        ("decimal", "Decimal", {"format": "decimal"}, "19.99", r"[+-]?\d+(\.\d+)?(E[+-]?\d{1,6})?", _construct),
        ("uuid", "UUID", {"format": "uuid"}, "01234567-89ab-cdef-0123-456789abcdef", _UUID, _construct),
        ("datetime", "datetime", {"format": "date-time"}, "2030-01-31T12:00:00Z", f"{_DATE}[T ]{_TIME}", _from_iso),
        ("datetime", "date", {"format": "date"}, "2030-01-31", _DATE, _from_iso),
        # The format `time` requires an offset, which a time of day seldom has.
        ("datetime", "time", {"pattern": f"^{_TIME}$"}, "12:00:00", _TIME, _from_iso),
    ]
}
