"""Dispatches JSON requests of the form `{"name": {...}}`."""

import codecs
import inspect
import types
import typing
from collections.abc import Awaitable, Callable
from typing import Any

from ._context import Context
from ._encoding import from_json, to_message
from ._machine import Rejection

_Check = Callable[[Any], bool]


def dispatch(**functions: Callable[..., object]) -> Callable[[Context, bytes], Any]:
    """Returns a handler that calls the function of the request's name, and replies with the JSON form of its result.

    The function gets the context, and the fields of the request as keyword arguments. The request is rejected unless
    they fit the parameters and their annotations. A parameter named `from_` gets the field `from`. The handler
    returns bytes, or an awaitable of them if the function is `async`.
    """
    routes = {name.removesuffix("_"): _Route(function) for name, function in functions.items()}
    names = ", ".join(sorted(routes))

    def handle(context: Context, request: bytes) -> bytes | Awaitable[bytes]:
        try:
            envelope = from_json(request.removeprefix(codecs.BOM_UTF8))
        except (ValueError, RecursionError) as error:
            raise _invalid(str(error)) from None
        if not isinstance(envelope, dict) or len(envelope) != 1:
            raise _invalid(f"expected a JSON object with one of these keys: {names}")
        [(name, body)] = envelope.items()
        if name not in routes:
            raise _invalid(f'unknown name "{name}"; expected one of: {names}')
        reply = routes[name].call(context, name, body)
        return _encode_later(reply) if hasattr(reply, "__await__") else to_message(reply, "reply")

    return handle


async def _encode_later(reply: Any) -> bytes:
    return to_message(await reply, "reply")


class _Route:
    def __init__(self, function: Callable[..., object]) -> None:
        self._function = function
        self._fields: dict[str, tuple[str, _Check, str]] = {}
        self._required: list[str] = []
        for parameter in list(inspect.signature(function, eval_str=True).parameters.values())[1:]:
            field, annotation = parameter.name.removesuffix("_"), parameter.annotation
            self._fields[field] = (parameter.name, _checker(annotation), inspect.formatannotation(annotation))
            if parameter.default is parameter.empty:
                self._required.append(field)

    def call(self, context: Context, name: str, body: object) -> object:
        if not isinstance(body, dict):
            raise _invalid(f"{name} must be an object")
        arguments = {}
        for field, value in body.items():
            if field not in self._fields:
                raise _invalid(f"{name}.{field} is not a known field")
            parameter, check, expected = self._fields[field]
            if not check(value):
                raise _invalid(f"{name}.{field} must be of type {expected}")
            arguments[parameter] = value
        for field in self._required:
            if field not in body:
                raise _invalid(f"{name}.{field} is missing")
        return self._function(context, **arguments)


def _checker(annotation: object) -> _Check:
    """Returns a test for whether a decoded JSON value has the annotated type."""
    origin, arguments = typing.get_origin(annotation), typing.get_args(annotation)
    if annotation in (Any, object, inspect.Parameter.empty):
        return lambda _: True
    if annotation is float:
        return lambda value: type(value) in (int, float)
    if annotation in (str, int, bool, list, dict, types.NoneType):
        # isinstance would accept True as an int.
        return lambda value: type(value) is annotation
    if origin is typing.Literal:
        return lambda value: any(type(value) is type(choice) and value == choice for choice in arguments)
    checks = [_checker(argument) for argument in arguments]
    if origin in (typing.Union, types.UnionType):
        return lambda value: any(check(value) for check in checks)
    if origin is list:
        return lambda value: type(value) is list and all(map(checks[0], value))
    if origin is dict:
        return lambda value: type(value) is dict and all(map(checks[1], value.values()))
    raise TypeError(f"a request's field cannot have the type {annotation}; use a JSON type such as dict[str, int]")


def _invalid(problem: str) -> Rejection:
    return Rejection(f"invalid request: {problem}")
