"""Fails a component's call in a way that the machine cannot catch."""

import importlib
import sys
import traceback
from collections.abc import Iterable
from types import FrameType
from typing import NoReturn

from . import _stack
from ._rejection import printable

# componentize-py generates this module during the build.
HOST = importlib.import_module("wit_world.imports.host")


def after(error: BaseException) -> NoReturn:
    """Reports an exception that a handler has raised."""
    _stack.failure = error
    _abort(error, _stack.raised_through(error))


def here(error: BaseException) -> NoReturn:
    """Reports an exception instead of raising it."""
    _abort(error, traceback.walk_stack(sys._getframe()))


def _abort(error: BaseException, frames: Iterable[tuple[FrameType, int]]) -> NoReturn:
    innermost = next((f" ({location})" for _, location in _stack.own_frames(frames)), "")
    HOST.abort(printable(f"{type(error).__name__}: {error}{innermost}"))
    raise error
